//! Descriptions of all services, methods and messages as constants, for code that iterates over them.
//!
//! The macros derive them from the same declarations as the types, so that they always match the encodings.

use crate::guest::{DstackGuest, Tappd, Worker};
use crate::guest_v1::{DstackGuestV1, WorkerV1};
use crate::host::{GuestApi, HostApi};
use crate::kms::{Admin, Kms, Onboard, ReadOnly};
use crate::message::Empty;

/// Every service but `Gateway`, which guests only call.
pub const SERVICES: &[&Service] = &[
    Kms::SERVICE,
    ReadOnly::SERVICE,
    Admin::SERVICE,
    Onboard::SERVICE,
    DstackGuest::SERVICE,
    Tappd::SERVICE,
    Worker::SERVICE,
    DstackGuestV1::SERVICE,
    WorkerV1::SERVICE,
    GuestApi::SERVICE,
    HostApi::SERVICE,
];

#[derive(Debug, PartialEq, Eq)]
pub struct Service {
    /// Name of the service's enum.
    pub name: &'static str,
    /// Prefix of method names that the listener strips; may be empty.
    pub prefix: &'static str,
    /// In the order of the enum.
    pub methods: &'static [Method],
}

#[derive(Debug, PartialEq, Eq)]
pub struct Method {
    /// Case-sensitive.
    pub name: &'static str,
    pub request: &'static Message,
    pub response: &'static Message,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Message {
    /// Name of the message's struct.
    pub name: &'static str,
    /// In the order of the tags.
    pub fields: &'static [Field],
}

#[derive(Debug, PartialEq, Eq)]
pub struct Field {
    /// Name in JSON and in query strings.
    pub name: &'static str,
    /// Field number in protobuf.
    pub tag: u32,
    pub kind: Kind,
}

/// Type of a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// String.
    Text,
    /// Bytes; hex in JSON.
    Bytes,
    /// Bytes that JSON omits when they are empty.
    RareBytes,
    Bool,
    U32,
    U64,
    I64,
    /// String or `null`.
    OptText,
    /// Boolean or `null`.
    OptBool,
    /// Number or `null`.
    OptU32,
    /// Number or `null`.
    OptU64,
    /// List of strings.
    Texts,
    /// List of byte strings.
    ManyBytes,
    /// Message or `null`.
    One(&'static Message),
    /// List of messages.
    Many(&'static Message),
}

/// Message type with a description.
pub trait Described {
    const MESSAGE: &'static Message;
}

impl Described for Empty {
    const MESSAGE: &'static Message = &Message { name: "Empty", fields: &[] };
}

/// Derives the description of a message from the rows that declare its struct.
macro_rules! described {
    ($name:ident { $($(#[$($doc:tt)*])* $field:ident: $kind:ident $(($of:ident))? = $tag:literal,)* }) => {
        impl crate::schema::Described for $name {
            const MESSAGE: &'static crate::schema::Message = &crate::schema::Message {
                name: stringify!($name),
                fields: &[$(crate::schema::Field { name: stringify!($field), tag: $tag, kind: kind!($kind $(($of))?) },)*],
            };
        }
    };
}

macro_rules! kind {
    (text) => {
        crate::schema::Kind::Text
    };
    (bytes) => {
        crate::schema::Kind::Bytes
    };
    (rare_bytes) => {
        crate::schema::Kind::RareBytes
    };
    (bool) => {
        crate::schema::Kind::Bool
    };
    (u32) => {
        crate::schema::Kind::U32
    };
    (u64) => {
        crate::schema::Kind::U64
    };
    (i64) => {
        crate::schema::Kind::I64
    };
    (opt_text) => {
        crate::schema::Kind::OptText
    };
    (opt_bool) => {
        crate::schema::Kind::OptBool
    };
    (opt_u32) => {
        crate::schema::Kind::OptU32
    };
    (opt_u64) => {
        crate::schema::Kind::OptU64
    };
    (texts) => {
        crate::schema::Kind::Texts
    };
    (many_bytes) => {
        crate::schema::Kind::ManyBytes
    };
    (one($of:ident)) => {
        crate::schema::Kind::One(<$of as crate::schema::Described>::MESSAGE)
    };
    (many($of:ident)) => {
        crate::schema::Kind::Many(<$of as crate::schema::Described>::MESSAGE)
    };
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn describes_what_is_encoded() {
        let key = Kms::SERVICE.methods.iter().find(|method| method.name == "GetAppKey").unwrap();
        assert_eq!((Kms::SERVICE.name, Kms::SERVICE.prefix, key.request.name), ("Kms", "KMS.", "GetAppKeyRequest"));
        let version = &key.request.fields[0];
        assert_eq!((version.name, version.tag, version.kind), ("api_version", 1, Kind::U32));
        let mut answer = crate::kms::KmsKeyResponse::default();
        answer.keys.push(crate::kms::KmsKeys::default());
        let json = serde_json::to_value(answer).unwrap();
        let Kind::Many(keys) = Kms::GetKmsKey.described().response.fields[1].kind else { panic!("repeated") };
        let names = |message: &Message| message.fields.iter().map(|field| field.name.to_owned()).collect::<BTreeSet<_>>();
        let members = |value: &serde_json::Value| value.as_object().unwrap().keys().cloned().collect::<BTreeSet<_>>();
        assert_eq!(names(Kms::GetKmsKey.described().response), members(&json));
        assert_eq!(names(keys), members(&json["keys"][0]));
    }

    #[test]
    fn tags_and_names_are_used_once_and_methods_are_all_there() {
        for service in SERVICES {
            assert!(!service.methods.is_empty());
            for method in service.methods {
                for message in [method.request, method.response] {
                    let tags: BTreeSet<u32> = message.fields.iter().map(|field| field.tag).collect();
                    let names: BTreeSet<&str> = message.fields.iter().map(|field| field.name).collect();
                    assert_eq!((tags.len(), names.len()), (message.fields.len(), message.fields.len()), "{}", message.name);
                }
            }
        }
        assert_eq!(Kms::SERVICE.methods.len(), Kms::ALL.len());
    }
}
