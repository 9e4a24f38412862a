//! Options that choose the TCB levels which a command accepts of nodes.

use std::time::Duration;

use dstack_attest::TcbPolicy;
use dstack_protocol::TcbStatus;

use crate::args;

const TCB_HEADING: &str = "Verification of nodes";

/// TCB policy for nodes. The options have the same names and meanings as in the nodes' configuration.
#[derive(clap::Args, Debug, Clone, Default)]
pub(crate) struct NodeTcb {
    /// TCB statuses that nodes may have [default: UpToDate only]
    #[arg(long = "node-tcb-allowed", value_delimiter = ',', value_parser = args::tcb_status, help_heading = TCB_HEADING)]
    allowed: Vec<TcbStatus>,
    /// How long a node may be out of date after a TCB recovery, such as 30d [default: no grace period]
    #[arg(long = "node-tcb-grace", value_parser = args::duration, help_heading = TCB_HEADING)]
    grace: Option<Duration>,
    /// Accept SEV-SNP nodes whose reports are signed by a cloud provider's key (VLEK).
    #[arg(long = "node-accept-vlek", help_heading = TCB_HEADING)]
    node_accept_vlek: bool,
    /// Accept nodes whose AMD or Google certificate chains lack the revocation lists that they name.
    #[arg(long = "node-accept-missing-crl", help_heading = TCB_HEADING)]
    node_accept_missing_crl: bool,
}

impl NodeTcb {
    pub(crate) fn policy(&self) -> TcbPolicy {
        let policy = if self.allowed.is_empty() { TcbPolicy::default() } else { TcbPolicy::allowing(&self.allowed) };
        let grace_ms = self.grace.map_or(0, |grace| u64::try_from(grace.as_millis()).unwrap_or(u64::MAX));
        let policy = policy.with_grace_ms(grace_ms);
        let policy = if self.node_accept_vlek { policy.accepting_vlek() } else { policy };
        if self.node_accept_missing_crl { policy.accepting_missing_crl() } else { policy }
    }
}
