//! Collateral from the nodes themselves, for a guest whose own has expired.
//!
//! A guest needs collateral to verify a node, and it lasts about a month. The nodes always have a current bundle. Intel, AMD and Google
//! have signed it, so it can come over a connection that nobody has verified; nothing but this request is sent there.

use std::time::Duration;

use dstack_attest::{BUNDLE_BYTES_MAX, CollateralBundle, TrustRoots};
use dstack_protocol::UnixMillis;
use dstack_protocol::rpc::PATH_COLLATERAL;
use dstack_ratls::Now;
use dstack_ratls::attest_verifier::TrustMaterial;
use dstack_ratls::prpc_client::{RpcClient, RpcTarget, ServerTrust};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::net::TcpStream;
use tokio_vsock::{VsockAddr, VsockStream};

use crate::route::{Route, tunnel};
use crate::url::NodeUrl;

const TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before one more node is asked.
const HEDGE_AFTER: Duration = Duration::from_millis(200);

/// Replaces collateral that is missing or has expired by the first valid bundle of a node. Without one, `material` stays as it is, and the
/// verification of a node will say what it lacks.
pub async fn renew(material: &mut TrustMaterial, urls: &[NodeUrl], route: &Route, now: &Now) {
    if is_current(&material.collateral, &material.roots, now()) {
        return;
    }
    let roots = &material.roots;
    let ask = async |url: &NodeUrl, turn: u32| {
        tokio::time::sleep(HEDGE_AFTER * turn).await;
        let bytes = tokio::time::timeout(TIMEOUT, download(url, route, now)).await.ok()??;
        CollateralBundle::parse(&bytes).ok().filter(|bundle| is_current(bundle, roots, now()))
    };
    let answers: FuturesUnordered<_> = urls.iter().zip(0..).map(|(url, turn)| ask(url, turn)).collect();
    let first = answers.filter_map(std::future::ready).next().await;
    if let Some(bundle) = first {
        material.collateral = bundle;
    }
}

fn is_current(bundle: &CollateralBundle, roots: &TrustRoots, now: UnixMillis) -> bool {
    bundle.id() != CollateralBundle::empty().id() && bundle.check(now, roots).is_ok() && bundle.x509().check(now, roots).is_empty()
}

async fn download(url: &NodeUrl, route: &Route, now: &Now) -> Option<Vec<u8>> {
    let client = RpcClient::new(ServerTrust::AnyServer, None, now).ok()?;
    let target = RpcTarget { host: url.host(), port: url.port(), path: PATH_COLLATERAL, method: "collateral", timeout: TIMEOUT };
    let answer = match route {
        Route::Direct => client.get_over(TcpStream::connect(&url.resolve().await.ok()?[..]).await.ok()?, target, BUNDLE_BYTES_MAX).await,
        Route::Vsock { cid, port } => {
            let mut stream = VsockStream::connect(VsockAddr::new(*cid, *port)).await.ok()?;
            tunnel(&mut stream, &url.authority()).await.ok()?;
            client.get_over(stream, target, BUNDLE_BYTES_MAX).await
        }
        Route::Http { host, port } => {
            let mut stream = TcpStream::connect((host.as_str(), *port)).await.ok()?;
            tunnel(&mut stream, &url.authority()).await.ok()?;
            client.get_over(stream, target, BUNDLE_BYTES_MAX).await
        }
    };
    answer.ok()
}
