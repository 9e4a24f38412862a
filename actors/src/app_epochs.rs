//! The record of an app's epoch in the log, which two nodes confirm by their own authorities.
//!
//! Source: ADR 0059.

use std::time::Duration;

use dstack_ledger::view;
use dstack_protocol::codec::Reader;
use dstack_protocol::command::Command;
use dstack_protocol::generation::AppEpochProof;
use dstack_protocol::rpc::PATH_PEER_APP_EPOCH;
use dstack_protocol::{AppId, Refusal, RefusalCode};
use dstack_threshold::node_key::verify;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use crate::ports::read;
use crate::release::Coordinator;

const TIMEOUT: Duration = Duration::from_secs(5);

impl Coordinator {
    /// Returns once this node's state has `app_epoch` or a later one for the app.
    ///
    /// # Errors
    /// [`RefusalCode::NotYet`] if no other node confirms it in time, or as [`Self::confirm_app_epoch`].
    pub async fn record_app_epoch(&self, app_id: AppId, app_epoch: u32) -> Result<(), Refusal> {
        let (mut applied, is_recorded) = (self.log.applied(), || read(&*self.log, |state| state.app_epoch_of(&app_id) >= app_epoch));
        if is_recorded()? {
            return Ok(());
        }
        let late = || {
            Refusal::new(RefusalCode::NotYet, format!("a second node whose authority has app epoch {app_epoch}"), "none").retry_after(1000)
        };
        let question = &[&app_id.0[..], &app_epoch.to_be_bytes()].concat();
        let (own_sig, seats) = (self.confirm_app_epoch(question).await?, read(&*self.log, |state| state.seats.clone())?);
        let (own_index, bytes) =
            (seats.get(&self.seat).ok_or_else(late)?.index, &AppEpochProof::signed_bytes(&self.adoption.cluster_id, &app_id, app_epoch));
        let ask = |(seat, index)| async move {
            let sig = self.peers.post(seat, PATH_PEER_APP_EPOCH, question.clone(), TIMEOUT).await.ok()?.try_into().ok()?;
            verify(&read(&*self.log, |state| view::key_in_force(state, index)).ok()??, bytes, &sig).then_some((index, sig))
        };
        let others: Vec<_> = seats.iter().filter(|(seat, _)| **seat != self.seat).map(|(seat, row)| (*seat, row.index)).collect();
        let answers: FuturesUnordered<_> = others.into_iter().map(ask).collect();
        let other = answers.filter_map(std::future::ready).next().await.ok_or_else(late)?;
        self.log
            .propose(Command::AppEpoch(AppEpochProof { app_id, app_epoch, signatures: [(own_index, own_sig), other] }), TIMEOUT)
            .await?;
        let arrived = async {
            while !is_recorded()? {
                applied.changed().await.map_err(|_| crate::mailbox::gone("raft"))?;
            }
            Ok(())
        };
        tokio::time::timeout(TIMEOUT, arrived).await.unwrap_or_else(|_| Err(late()))
    }

    /// Signs `app_id(20) ‖ app_epoch(4)` if this node's authority has advanced the app that far.
    ///
    /// # Errors
    /// [`RefusalCode::AuthorityEpoch`], or the failure of the authority.
    pub async fn confirm_app_epoch(&self, question: &[u8]) -> Result<[u8; 64], Refusal> {
        let mut r = Reader::new(question);
        let (app_id, app_epoch) = (AppId(r.array("app_id")?), r.u32("app_epoch")?);
        let current = match (self.holder.authority(), read(&*self.log, |state| state.asks_authority(&app_id))?) {
            (Some(authority), true) => authority.app_epoch_for_node(app_id).await?,
            _ => 0,
        };
        if app_epoch > current {
            return Err(Refusal::new(RefusalCode::AuthorityEpoch, format!("app epoch {current}"), app_epoch.to_string()));
        }
        Ok(self.adoption.node_key.sign(&AppEpochProof::signed_bytes(&self.adoption.cluster_id, &app_id, app_epoch)))
    }
}
