//! Epoch selectors of `GetKey` and the launch ticket, with a mock KMS that has rotated its keys.

use dstack_guest::app_key::kdf;
use serde_json::{Value, json};

use crate::blocking;
use crate::kms::{Flaw, server};
use crate::local::{APP_KEY, Local, write};

/// Responses of `/`, `/v0`, `/v1` and `Tappd`.
fn get_key(local: &Local, root: Option<u32>, app: Option<u32>) -> [(u16, Value); 4] {
    let args = json!({ "path": "p", "domain": "p", "algorithm": "ed25519", "root_epoch": root, "app_epoch": app });
    [local.guest("GetKey", &args), local.guest("v0/GetKey", &args), local.guest("v1/GetKey", &args), local.tappd("DeriveK256Key", &args)]
}

fn assert_refused(responses: [(u16, Value); 4], words: &str) {
    for (status, response) in responses {
        assert!(status == 400 && response["error"].as_str().unwrap().contains(words), "{response}");
    }
}

fn assert_derived(responses: [(u16, Value); 4], epochs: [u32; 2], app_key: [u8; 32], signature_byte: u8) {
    let [plain, v0, v1, tappd] = responses.map(|(_, response)| response);
    assert_eq!(plain, v0);
    assert_eq!(tappd, json!({ "k256_key": v0["key"], "k256_signature_chain": v0["signature_chain"] }));
    for (response, key) in [(v0, kdf(&app_key, b"p")), (v1, dstack_client::guest_key::derive(&app_key, "ed25519", "p"))] {
        assert_eq!(response["key"], key.expose(|key| hex::encode(key)), "{response}");
        assert_eq!(json!([response["root_epoch"], response["app_epoch"]]), json!(epochs));
        assert_eq!(response["signature_chain"][1], hex::encode([signature_byte; 65]));
    }
}

fn boot_key() -> [u8; 32] {
    hex::decode(APP_KEY).unwrap().try_into().unwrap()
}

#[test]
fn without_rotation_only_epoch_zero_is_served() {
    let local = Local::new(true);
    let _agent = local.start(&Local::compose(&json!({})));
    assert_derived(get_key(&local, None, None), [0, 0], boot_key(), 0x33);
    assert_derived(get_key(&local, Some(0), Some(0)), [0, 0], boot_key(), 0x33);
    assert_refused(get_key(&local, Some(7), None), "root epoch 7 and app epoch 0 are not active");
    assert_refused(get_key(&local, None, Some(1)), "not active");
}

#[tokio::test(flavor = "multi_thread")]
async fn earlier_epochs_are_fetched_once_and_with_the_launch_ticket() {
    let mut local = Local::new(true);
    let server = server(&local, Flaw::None).await;
    blocking(move || {
        let ticket = "t".repeat(32);
        local.sys_config["launch_ticket"] = json!(ticket);
        let file = local.path(".appkeys.json");
        let mut keys: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
        keys["key_provider"]["Kms"]["root_epoch"] = json!(4);
        keys["key_provider"]["Kms"]["app_epoch"] = json!(1);
        write(&file, &keys.to_string());
        let agent = local.start(&Local::compose(&json!({})));
        assert_derived(get_key(&local, None, None), [4, 1], boot_key(), 0x33);
        assert_refused(get_key(&local, Some(0), Some(2)), "not active");
        assert_derived(get_key(&local, Some(0), None), [0, 1], [0x01; 32], 0x01);
        assert_derived(get_key(&local, None, Some(0)), [4, 0], [0x40; 32], 0x40);
        assert_eq!(local.guest("GetTlsKey", &json!({ "subject": "x" })).0, 200);
        assert_eq!(*server.tickets.lock().unwrap(), [ticket.as_str(); 3], "two keys and one certificate");
        assert_refused(get_key(&local, Some(1), None), "Compose hash not allowed");
        assert_refused(get_key(&local, Some(2), None), "the KMS returned the key of root epoch 0");
        assert_refused(get_key(&local, Some(3), None), "32 bytes");
        assert!(!String::from_utf8_lossy(&agent.terminate().stderr).contains(&ticket));

        // A keys file of dstack 0.6.4 has no temp CA. The agent still connects, although this server demands one.
        keys["key_provider"]["Kms"].as_object_mut().unwrap().retain(|name, _| !name.starts_with("tmp_ca"));
        write(&file, &keys.to_string());
        let _agent = local.start(&Local::compose(&json!({})));
        assert_refused(get_key(&local, Some(0), None), "127.0.0.1");
    })
    .await;
}
