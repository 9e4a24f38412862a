//! `dstack console`: a read-only page in the operator's browser, served on 127.0.0.1.
//!
//! The browser talks to this program alone, which asks the nodes over attested connections.
//! Never: listens on another address, reads an operator's key, or sends a node anything but a read.
//! Source: ADR 0052.

mod api;
mod audit_log;
mod session;

use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::from_fn_with_state;
use axum::routing::{get, post};
use clap::Args;
use dstack_ratls::plain::{PlainLimits, PlainServer};
use dstack_runtime::shutdown::Shutdown;

use self::session::Session;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{NodeArguments, Nodes, block_on};

pub(crate) const HELP: &str =
    "Prints a link that opens the console once, in one browser tab, and serves until Ctrl-C. The console changes nothing
and needs no key. From another machine, forward the same port: ssh -L 8443:127.0.0.1:8443 HOST dstack console --port 8443

Example: dstack console";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    /// Port on 127.0.0.1 [default: a free one]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1024..))]
    port: Option<u16>,
}

const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";

/// Path, media type and content of each file of the page. They hold no data, so they need no session.
const FILES: [(&str, &str, &str); 7] = [
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("/console.css", STYLE, include_str!("page/console.css")),
    ("/console.js", SCRIPT, include_str!("page/console.js")),
    ("/parts.js", SCRIPT, include_str!("page/parts.js")),
    ("/views.js", SCRIPT, include_str!("page/views.js")),
    ("/uplot.css", STYLE, include_str!("page/uplot/uPlot.min.css")),
    ("/uplot.js", SCRIPT, include_str!("page/uplot/uPlot.iife.min.js")),
];

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    // The page says what it waits for.
    crate::waiting::silence();
    block_on(async {
        let unable = |error: &dyn ToString| Failure::unable(error.to_string(), "choose another port with --port, or leave it out");
        let wanted = SocketAddr::from((Ipv4Addr::LOCALHOST, arguments.port.unwrap_or(0)));
        let server = PlainServer::bind(wanted, PlainLimits::default()).await.map_err(|error| unable(&error))?;
        let address = server.local_address().map_err(|error| unable(&error))?;
        let shutdown = Shutdown::on_signals_of_terminal().map_err(|error| Failure::unable(error.to_string(), "report this"))?;
        let (session, token) = Session::new(address)?;
        // A fragment reaches neither a server nor a referrer.
        let _ = writeln!(std::io::stdout(), "http://{address}/#token={token}");
        let _ = writeln!(std::io::stderr(), "open this link in a browser on this machine; it works once. Ctrl-C ends the console");
        server.run(router(Arc::new(session), nodes), shutdown.token()).await;
        Ok(String::new())
    })
}

fn router(session: Arc<Session>, nodes: Nodes) -> Router {
    let data = api::router(nodes).route_layer(from_fn_with_state(Arc::clone(&session), session::require));
    let mut router = data.route("/session", post(session::open).with_state(Arc::clone(&session)));
    for (path, media_type, content) in FILES {
        router = router.route(path, get(move || async move { ([(CONTENT_TYPE, media_type)], content) }));
    }
    router.layer(from_fn_with_state(session, session::same_origin))
}
