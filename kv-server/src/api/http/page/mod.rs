//! The web UI. Its templates, styles and scripts are in the package's `templates/` directory.
//!
//! The static files contain no data, so they are served to anyone. The script then opens one event stream with the
//! user's token, and each event carries the HTML of the current screen. Keys are fetched from `/v1/`, as by any other
//! client.
//!
//! * [`poller`] polls all nodes for their status while the UI is open, and builds one [`view`] that all browser tabs
//!   share.
//! * [`screens`] renders the view for one user, with the [`charts`], the node's [`journal`] and the user's [`topics`].
//!
//! The token stays in the tab's memory, and nothing is loaded from other hosts. The editor saves a key only if it
//! hasn't changed in the meantime, and preserves its TTL.
//!
//! Invariant: text reaches the browser only through a template, which escapes it, or as `textContent`.

mod charts;
mod journal;
mod poller;
mod screens;
mod topics;
mod view;

use std::{convert::Infallible, sync::Arc, time::Duration};

use askama::Template;
use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use futures_util::{StreamExt, stream};
use kv_core::users::Need;
use serde_json::json;
use tokio::time::timeout;

use self::{
    journal::Journal,
    poller::StatusPoller,
    screens::{ScreenRequest, Viewer},
    topics::Topics,
    view::View,
};
use super::{call::Call, events::HEADERS, json::line, problem::Problem};
use crate::{
    access::{Caller, PAGE_FILES},
    config::Sites,
    shared::Shared,
};

/// Maximum time between two events on the web UI's event stream. Keepalive events let the browser distinguish an
/// unreachable node from a cluster in which nothing is changing.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

const SECURITY_HEADERS: [(&str, &str); 4] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// The content type and text of each static file of the web UI, in the same order as the paths in [`PAGE_FILES`]. There
/// is no entry for the first path, the HTML page, because it is rendered from a template.
const FILES: [(&str, &str); PAGE_FILES.len() - 1] = [
    ("text/css", include_str!("../../../../templates/page.css")),
    ("text/javascript", include_str!("../../../../templates/page.js")),
    ("text/javascript", include_str!("../../../../templates/keys.js")),
    ("image/svg+xml", include_str!("../../../../templates/icon.svg")),
];

#[derive(Template)]
#[template(path = "frame.html")]
struct Frame<'a> {
    sites: &'a Sites,
    needs_token: bool,
}

/// The web UI served by this node.
pub(super) struct Page {
    shared: Arc<Shared>,
    sites: Sites,
    poller: Arc<StatusPoller>,
    journal: Arc<Journal>,
}

/// Returns the routes for a node whose web UI is disabled: a 404 at `/` that explains how to enable it.
pub(super) fn disabled_routes() -> Router {
    Router::new().route("/", get((StatusCode::NOT_FOUND, "this node does not serve the web UI; start it with --ui\n")))
}

impl Page {
    pub(super) fn start(sites: &Sites, shared: &Arc<Shared>) -> Arc<Self> {
        let poller = Arc::<StatusPoller>::default();
        let journal = Arc::<Journal>::default();
        // These tasks are detached, because the node can serve without them.
        tokio::spawn(Arc::clone(&poller).run(Arc::clone(shared)));
        tokio::spawn(Arc::clone(&journal).run(Arc::clone(shared)));
        Arc::new(Self { shared: Arc::clone(shared), sites: sites.clone(), poller, journal })
    }

    pub(super) fn files(self: &Arc<Self>) -> Router {
        let mut router = Router::new().route(PAGE_FILES[0], get(frame)).with_state(Arc::clone(self));
        for (path, (kind, text)) in PAGE_FILES[1..].iter().zip(FILES) {
            router = router.route(path, get((SECURITY_HEADERS, [(header::CONTENT_TYPE, kind)], text)));
        }
        router
    }

    /// Streams updates of a screen as server-sent events, until the node shuts down or the user loses a permission. A
    /// slow client skips updates.
    pub(super) fn events(self: &Arc<Self>, call: Call<'_>) -> Result<Response, Problem> {
        let wanted = ScreenRequest::parse(&call.query)?;
        let shared = Arc::clone(&self.shared);
        let caller = call.caller.clone();
        let ended = async move {
            tokio::select! {
                () = shared.lifecycle.closing.cancelled() => {}
                _ = caller.until_revoked(&shared.security, &shared.view) => {}
            }
        };
        let has_topics = wanted.screen == "topics" && self.sites.has_keys;
        let topics = has_topics.then(|| topics::follow(call.gateway.clone(), call.caller.clone()));
        let state = (Arc::clone(self), call.caller, self.poller.subscribe(), topics);
        let events = stream::unfold(state, move |(page, caller, mut views, topics)| async move {
            let view =
                timeout(KEEPALIVE_INTERVAL, views.changed()).await.ok().and_then(|_| views.borrow_and_update().clone());
            let event = match view {
                Some(view) => page.event(&view, wanted, &caller, topics.as_ref().map(|it| it.borrow()).as_deref()),
                None => ":\n\n".to_owned(),
            };
            caller
                .is_permitted(&page.shared.security, Need::Monitor)
                .then_some((Ok::<_, Infallible>(event), (page, caller, views, topics)))
        });
        Ok((HEADERS, Body::from_stream(events.take_until(ended))).into_response())
    }

    fn event(&self, view: &View, wanted: ScreenRequest, caller: &Caller, topics: Option<&Topics>) -> String {
        let security = &self.shared.security;
        let readable = caller.readable_prefixes(security);
        let viewer = Viewer {
            name: caller.audit_line(security, "").user,
            has_keys: self.sites.has_keys,
            readable: &readable,
            topics,
        };
        let html = screens::render(view, wanted, &viewer, &self.journal);
        let prefixes = Vec::from_iter(readable.iter().map(|prefix| {
            let is_writable = caller.is_permitted(security, Need::Write(prefix));
            json!({ "prefix": String::from_utf8_lossy(prefix), "writable": is_writable })
        }));
        let data = json!({ "html": html, "title": view.headline(), "permissions": prefixes });
        format!("event: screen\ndata: {}\n", line(&data))
    }
}

async fn frame(State(page): State<Arc<Page>>, request: Request) -> impl IntoResponse {
    let needs_token = !Caller::of(request.extensions()).is_permitted(&page.shared.security, Need::Any);
    let html = Frame { sites: &page.sites, needs_token }.to_string();
    (SECURITY_HEADERS, [(header::CONTENT_TYPE, "text/html; charset=utf-8")], html)
}
