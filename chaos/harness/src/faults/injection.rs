//! The input and the result of injecting a fault.

use crate::testbed::Testbed;

/// The schedule's choices for one fault.
pub(crate) struct Target {
    pub(crate) id: u64,
    /// The victim.
    pub(crate) seat: u16,
    pub(crate) others: Vec<u16>,
    pub(crate) variant: usize,
}

impl Target {
    pub(super) fn choose<T, const N: usize>(&self, variants: [T; N]) -> T {
        variants.into_iter().nth(self.variant % N).expect("the remainder is below the length")
    }
}

/// A measurement of a fault's effect, and its unit. The fault has hit if the number is not 0.
pub(crate) type Effect = (u64, &'static str);

type Heal = Box<dyn FnOnce(&mut Testbed) -> anyhow::Result<Effect>>;

/// A fault in progress.
pub(crate) struct Injection {
    pub(crate) nodes: Vec<u16>,
    pub(crate) detail: String,
    /// Ends the fault. The caller starts the nodes that have stopped.
    pub(crate) heal: Heal,
}

impl Injection {
    pub(super) fn new(nodes: &[u16], detail: &str, heal: impl FnOnce(&mut Testbed) -> anyhow::Result<Effect> + 'static) -> Self {
        Self { nodes: nodes.to_vec(), detail: detail.to_owned(), heal: Box::new(heal) }
    }
}
