//! Failover and hedging of one request over several nodes.
//!
//! Never: asks all nodes at once.
//!
//! The next node is asked when one fails, or when the last one asked has not answered within the hedging delay; the first good answer wins.
//! A final refusal counts once a second node gives the same code, since one node may lie or lag.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use crate::error::NodeFault;

/// The first good answer with the index of its node, or all faults in order.
pub(crate) async fn first_answer<T, F>(
    order: &[usize],
    hedge_after: Duration,
    ask: impl Fn(usize) -> F,
) -> Result<(usize, T), Vec<(usize, NodeFault)>>
where
    F: Future<Output = Result<T, NodeFault>>,
{
    let mut waiting = order.iter().copied();
    let mut under_way = FuturesUnordered::new();
    let mut faults = Vec::new();
    let start = |index: usize| {
        let answer = ask(index);
        async move { (index, answer.await) }
    };
    under_way.extend(waiting.next().map(&start));
    loop {
        let more = waiting.len() > 0;
        tokio::select! {
            biased;
            answer = under_way.next() => match answer {
                Some((index, Ok(value))) => return Ok((index, value)),
                Some((index, Err(fault))) => {
                    faults.push((index, fault));
                    if faults.last().is_some_and(|(_, fault)| fault.is_final() && fault.is_confirmed(&faults)) {
                        return Err(faults);
                    }
                    under_way.extend(waiting.next().map(&start));
                }
                None => return Err(faults),
            },
            () = tokio::time::sleep(hedge_after), if more => under_way.extend(waiting.next().map(&start)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use dstack_protocol::{Refusal, RefusalCode};

    use super::*;

    const HEDGE: Duration = Duration::from_millis(30);
    const NEVER: Duration = Duration::from_secs(3600);

    fn refused(code: RefusalCode) -> NodeFault {
        NodeFault::Refused(Box::new(Refusal::new(code, "a", "b")))
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_node_costs_one_retry() {
        let asked = Mutex::new(Vec::new());
        let answer = first_answer(&[2, 0, 1], NEVER, |index| {
            asked.lock().unwrap().push(index);
            async move { if index == 0 { Ok("key") } else { Err(NodeFault::Status { status: 500 }) } }
        });
        assert_eq!(answer.await, Ok((0, "key")));
        assert_eq!(*asked.lock().unwrap(), [2, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_is_hedged_and_may_still_win() {
        // The first answers only after the second was asked.
        let (tell, told) = tokio::sync::watch::channel(false);
        let first = first_answer(&[0, 1], HEDGE, |index| {
            let (tell, mut told) = (tell.clone(), told.clone());
            async move {
                if index == 1 {
                    tell.send_replace(true);
                    std::future::pending::<()>().await;
                }
                told.wait_for(|second_asked| *second_asked).await.map(|_| ()).map_err(|_| NodeFault::Status { status: 0 })
            }
        });
        assert_eq!(first.await, Ok((0, ())));
        let second = first_answer(&[0, 1], HEDGE, |index| async move { if index == 0 { std::future::pending().await } else { Ok(index) } });
        let began = tokio::time::Instant::now();
        assert_eq!(second.await, Ok((1, 1)));
        assert_eq!(began.elapsed(), HEDGE);
    }

    #[tokio::test(start_paused = true)]
    async fn two_final_refusals_end_it_and_one_does_not() {
        let all = first_answer::<(), _>(&[0, 1, 2], NEVER, |_| async { Err(refused(RefusalCode::AppUnknown)) });
        assert_eq!(all.await.unwrap_err().len(), 2);
        let one =
            first_answer(&[0, 1], NEVER, |index| async move { if index == 0 { Err(refused(RefusalCode::AppUnknown)) } else { Ok(()) } });
        assert_eq!(one.await, Ok((1, ())));
        let busy = first_answer::<(), _>(&[0, 1, 2], NEVER, |_| async { Err(refused(RefusalCode::Overloaded)) });
        assert_eq!(busy.await.unwrap_err().len(), 3);
        assert_eq!(first_answer::<(), std::future::Ready<_>>(&[], NEVER, |_| unreachable!()).await, Err(Vec::new()));
    }
}
