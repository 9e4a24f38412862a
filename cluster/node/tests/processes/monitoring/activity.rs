//! The route `/v1/activity`.

use dstack_protocol::release::KeyClass;
use dstack_protocol::rpc::{PATH_ACTIVITY, PATH_BEACON, PATH_RELEASE};
use dstack_protocol::{AppId, RefusalCode, Wire as _};
use serde_json::{Value, json};

use super::World;
use crate::dstack::soon;
use crate::workload::{Workload, get, key_request, post, refusal, request};

pub(super) fn is_attributed_only_where_proved(world: &mut World) {
    let address = world.cluster.node(1).address;
    world.app_key();
    let guest = world.guest();
    let forged = world.guests.certified(&guest.pin.cluster_id, (guest.now)(), |_| guest.evidence([0; 64]).unwrap());
    world.guests.ask(&mut world.cluster, 1, "GetAppKey", Some(&json!({"api_version": 1})), &forged).unwrap();
    let (app, other) = (json!(world.app.app_id), AppId([7; 20]));
    world.runtime.block_on(async {
        let session = guest.session(address).await;
        session.ask(&session.signed(session.request())).await.unwrap();
        let mut asked = session.request();
        asked.key_requests = vec![key_request(KeyClass::Custom, "wallet/cold")];
        assert_eq!(session.ask(&session.signed(asked)).await.unwrap_err().code, RefusalCode::PathNotAllowed);
        // The request names another app than the evidence does.
        let mut asked = session.request();
        asked.app_id = other;
        assert_eq!(session.ask(&session.signed(asked)).await.unwrap_err().code, RefusalCode::AppUnknown);
        // A stranger sends the app's request, and the app's evidence under a key of its own.
        let anonymous = guest.anonymous(address).await;
        post(&anonymous, PATH_RELEASE, session.signed(session.request()).encode()).await.unwrap();
        if let Ok(refused) = guest.connect(address, session.beacon, guest.certificate(&session.beacon, |_| [0; 64])).await {
            request(&refused.connection, "GET", PATH_BEACON, Vec::new()).await.unwrap_err();
        }
    });
    // Anybody with a TEE can boot other code under the app's id.
    let document = [std::fs::read(&world.app.compose).unwrap(), b" ".to_vec()].concat();
    let impostor = Workload::boot_document(&world.cluster, "web", &document, &world.app.app_id);
    let told = world.runtime.block_on(async {
        let session = impostor.session(address).await;
        session.ask(&session.signed(session.request())).await.unwrap_err()
    });
    assert_eq!(told.code, RefusalCode::ComposeNotAllowed);

    let shown = soon("the last refusal", || {
        let (_, body) = world.runtime.block_on(async { get(&guest.anonymous(address).await, PATH_ACTIVITY).await });
        let text = String::from_utf8(body).unwrap();
        if text.contains(told.code.text()) { Ok(serde_json::from_str::<Value>(&text).unwrap()) } else { Err(text) }
    });
    let rows: Vec<&Value> = shown["buckets"].as_array().unwrap().iter().flat_map(|bucket| bucket["rows"].as_array().unwrap()).collect();
    let count = |app_id: &Value, outcome: &str| {
        let rows = rows.iter().filter(|row| row["app_id"] == *app_id && row["outcome"] == outcome);
        rows.map(|row| row["count"].as_u64().unwrap()).sum::<u64>()
    };
    assert!(count(&app, "ok") >= 2, "one release by each protocol: {shown}");
    for code in ["PATH_NOT_ALLOWED", "APP_UNKNOWN"] {
        assert_eq!((count(&app, code), count(&Value::Null, code)), (1, 0), "{code}: {shown}");
    }
    for code in ["NOT_A_SESSION", "SESSION_MISMATCH", "BINDING_MISMATCH", "COMPOSE_NOT_ALLOWED"] {
        assert_eq!((count(&app, code), count(&Value::Null, code)), (0, 1), "{code}: {shown}");
    }
    assert!(rows.iter().all(|row| row["app_id"] != other.to_string()), "{shown}");
    let newest = &shown["recent_refusals"][0];
    assert_eq!((&newest["app_id"], &newest["claimed_app_id"]), (&Value::Null, &app));
    assert_eq!((&newest["expected"], &newest["got"]), (&json!(told.expected), &json!(told.got)));
    assert!(!shown.to_string().contains("wallet"), "{shown}");

    let answers = world.runtime.block_on(async {
        let connection = guest.anonymous(world.cluster.node(3).address).await;
        let mut answers = Vec::new();
        while answers.len() < 5000 && answers.last().is_none_or(|(status, _)| *status == 200) {
            answers.push(get(&connection, PATH_ACTIVITY).await);
        }
        answers
    });
    assert_eq!(refusal(&answers.last().unwrap().1).code, RefusalCode::RateLimited);
}
