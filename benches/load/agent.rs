//! Load on the guest agent's socket, over persistent HTTP/1.1 connections as the SDKs use them.
//!
//! Estimates, as processor time of the agent: 0.25 ms for `GetKey`, 0.35 ms for `Sign`, and 0.3 ms for `GetQuote`.

use std::path::Path;
use std::time::Duration;

use dstack_benches::cpu::Usage;
use dstack_benches::series::{self, Plan, Series};
use dstack_processes::{Agent, AgentSpec};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::requests::{COLUMNS, cells, each};
use crate::scene::{AGENT, Scene};

/// The largest answer is a quote with its event log, in hex.
const ANSWER_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Clone, Copy)]
struct Call {
    method: &'static str,
    arguments: &'static str,
    /// A JSON member that a successful answer contains.
    member: &'static str,
}

/// The methods that do cryptographic work.
const CALLS: [Call; 3] = [
    Call { method: "GetKey", arguments: r#"{"path":"bench/1","purpose":"bench","algorithm":"secp256k1"}"#, member: "key" },
    Call {
        method: "Sign",
        arguments: r#"{"algorithm":"secp256k1","data":"616e7920646174612074686174206973207369676e6564"}"#,
        member: "signature",
    },
    Call { method: "GetQuote", arguments: r#"{"report_data":"00112233445566778899aabbccddeeff"}"#, member: "quote" },
];

/// Runs a series of `time` for each method and each number of connections. Returns the number of failed calls.
pub(crate) fn run(Scene { runtime, cluster, app, .. }: &Scene, connections: &[usize], time: Duration) -> u64 {
    let spec = AgentSpec { machine: AGENT, device: None, app, app_id: None, instance_seed: None, name: AGENT };
    let mut agent = Agent::start(cluster, &spec).unwrap();
    let (pid, mut failed) = (agent.process().pid(), 0);
    println!("\n| series | {} | agent's cpu each |\n| --- |{}", COLUMNS.join(" | "), " ---: |".repeat(COLUMNS.len() + 1));
    for (call, clients) in CALLS.into_iter().flat_map(|call| connections.iter().map(move |clients| (call, *clients))) {
        let before = Usage::of(pid);
        let series = runtime.block_on(one_series(agent.socket(), call, clients, Plan::lasting(time, None)));
        println!("| {}, {clients} | {} | {} |", call.method, cells(&series), each(Usage::of(pid).since(&before).0, &series));
        failed += series.failed();
    }
    agent.stop().unwrap();
    failed
}

async fn one_series(socket: &Path, call: Call, clients: usize, plan: Plan) -> Series {
    let mut connections = Vec::new();
    for _ in 0..clients {
        let mut stream = UnixStream::connect(socket).await.unwrap();
        ask(&mut stream, call).await.unwrap();
        connections.push(stream);
    }
    series::run(connections, plan, move |mut stream: UnixStream| async move {
        let outcome = ask(&mut stream, call).await;
        (stream, outcome)
    })
    .await
}

async fn ask(stream: &mut UnixStream, call: Call) -> Result<(), &'static str> {
    let Call { method, arguments, member } = call;
    let length = arguments.len();
    let request =
        format!("POST /{method} HTTP/1.1\r\nhost: dstack\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\r\n{arguments}");
    stream.write_all(request.as_bytes()).await.map_err(|_| "closed")?;
    let mut answer = Vec::new();
    let (head_bytes, body_bytes) = loop {
        if let Some(end) = answer.windows(4).position(|window| window == b"\r\n\r\n") {
            let head = std::str::from_utf8(&answer[..end]).map_err(|_| "no HTTP")?;
            let length =
                head.lines().find_map(|line| line.to_ascii_lowercase().strip_prefix("content-length:")?.trim().parse::<usize>().ok());
            let length = length.filter(|length| *length <= ANSWER_BYTES_MAX).ok_or("no length")?;
            break if head.starts_with("HTTP/1.1 200 ") { (end + 4, length) } else { return Err("refused") };
        }
        read(stream, &mut answer).await?;
    };
    while answer.len() < head_bytes + body_bytes {
        read(stream, &mut answer).await?;
    }
    let body: Value = serde_json::from_slice(&answer[head_bytes..]).map_err(|_| "no JSON")?;
    if body[member].as_str().is_some_and(|text| !text.is_empty()) { Ok(()) } else { Err("member missing") }
}

async fn read(stream: &mut UnixStream, answer: &mut Vec<u8>) -> Result<(), &'static str> {
    answer.reserve(16 * 1024);
    match stream.read_buf(answer).await {
        Ok(0) | Err(_) => Err("closed"),
        Ok(_) => Ok(()),
    }
}
