//! Values that only format 2 and later ones have.

use dstack_protocol::Generation;
use dstack_protocol::command::Command;
use dstack_protocol::env::{EnvAttempt, EnvPubBody};
use dstack_protocol::generation::{AppEpochProof, Move, Pace, PublicRoots, Succession};
use dstack_protocol::release::ReleaseRequest;
use dstack_protocol::sign::SignObject;
use dstack_protocol::state::{AttemptRow, DestroyedRow, Rotation, Sources, State};
use dstack_protocol::upgrade::Format;

use super::{Make, Source, Variants as _};

impl Make for Move {
    fn make(s: &mut Source<'_>) -> Self {
        let (generation, pace) = (Make::make(s), s.pick(&[Pace::NextBoot, Pace::AtOnce]));
        Self { generation, pk_prf: None, pace, pinned: s.list(1, 3).into_iter().collect() }
    }
}

impl Make for Succession {
    fn make(s: &mut Source<'_>) -> Self {
        let successors =
            (0..=s.below(2)).map(|_| (PublicRoots { prf: Make::make(s), ca: s.bytes(32, 33), id: Make::make(s) }, Make::make(s)));
        Self { successors: successors.collect(), of_app: Make::make(s), of_ca: Make::make(s) }
    }
}

impl Extended for Command {
    fn extended(s: &mut Source<'_>) -> Self {
        Self::AppEpoch(AppEpochProof { app_id: Make::make(s), app_epoch: above_0(s), signatures: [Make::make(s), Make::make(s)] })
    }
}

fn above_0(s: &mut Source<'_>) -> u32 {
    u32::make(s).max(1)
}

/// A value with all that format 2 has added to its layout.
pub(crate) trait Extended {
    fn extended(s: &mut Source<'_>) -> Self;
}

impl Extended for Move {
    fn extended(s: &mut Source<'_>) -> Self {
        Self { pk_prf: Some(Make::make(s)), ..Make::make(s) }
    }
}

impl Extended for EnvAttempt {
    fn extended(s: &mut Source<'_>) -> Self {
        Self { app_epoch: above_0(s), ..Make::make(s) }
    }
}

impl Extended for EnvPubBody {
    fn extended(s: &mut Source<'_>) -> Self {
        Self { app_epoch: above_0(s), ..Make::make(s) }
    }
}

impl Extended for ReleaseRequest {
    fn extended(s: &mut Source<'_>) -> Self {
        let (app_epoch, mut request) = (above_0(s), Self::make(s));
        request.key_requests.iter_mut().for_each(|key_request| key_request.app_epoch = app_epoch);
        request
    }
}

impl Extended for SignObject {
    fn extended(s: &mut Source<'_>) -> Self {
        let which = s.pick(&[1, 4, 7]);
        let mut object = Self::variant(s, which);
        if let Self::AppCa { app_epoch, .. } | Self::AppKey { app_epoch, .. } | Self::SealedEnvKeyAt { app_epoch, .. } = &mut object {
            *app_epoch = above_0(s);
        }
        object
    }
}

impl Extended for State {
    fn extended(s: &mut Source<'_>) -> Self {
        let destroyed = DestroyedRow { keys: s.map(2), epoch: Make::make(s), since: Make::make(s) };
        let env_keys = [((Make::make(s), above_0(s)), Make::make(s))].into_iter().collect();
        let rotation =
            Rotation { moved: Some(Make::make(s)), destroyed: [(Make::make(s), destroyed)].into(), env_keys, app_epochs: s.table(2) };
        let sources = Sources([0, above_0(s)].map(|generation| ((Generation(generation), Make::make(s)), Make::make(s))).into());
        Self { format: Format::GENERATIONS, rotation, attempt: Some(AttemptRow { sources, ..Make::make(s) }), ..Make::make(s) }
    }
}
