//! Publishes: in the order of their socket, and once even if a client resends them to another server.

use std::{
    cell::RefCell,
    collections::{HashMap, VecDeque},
    rc::Rc,
    time::Duration,
};

use kv_client::{
    Outcome, text,
    topics::{Publish, Topic},
};
use kv_core::topic::ID_BYTES_MAX;
use ring::digest::{Digest, SHA256, digest};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use super::{
    SILENCE_MAX,
    caller::Caller,
    calls::{Call, TIMEOUT_MAX},
};
use crate::sockets::protocol::{
    failure::{Failure, Result},
    object::Object,
    params::{Params, missing},
};

/// Two attempts of a publish can be so far apart: a server may read one late, and then retry it until its timeout.
const DEDUP_WINDOW_MIN: Duration = SILENCE_MAX.saturating_add(TIMEOUT_MAX);

/// A socket's publishes by their topics, each with the signal that starts it. Only the first of a queue runs.
pub(super) type Queues = RefCell<HashMap<String, VecDeque<Rc<Notify>>>>;

pub(super) fn publish(caller: &Rc<Caller>, params: &mut Params, timeout: Duration) -> Result<Call> {
    let topic = caller.writable_topic(params)?;
    let mut publish = topic.publish(params.required_bytes("value")?).key(&caller.rights.user);
    if let Some(key) = params.bytes("key")? {
        caller.require_all("choose the key of a message")?;
        publish = publish.key(key);
    }
    if let Some(delay) = params.parsed("delay", text::duration)? {
        caller.require_all("delay a message")?;
        publish = publish.delay(delay);
    }

    let is_resend = params.switch("resend")?;
    match params.text("id")? {
        Some(id) => publish = publish.id(deduplication_id(&caller.rights.user, &id)?),
        None if is_resend => return Err(missing("id")),
        None => {}
    }

    let deadline = Instant::now() + timeout;
    let place = Place::last(caller, topic);
    let attempt = async move {
        if is_resend {
            timeout_at(deadline, Box::pin(check_window(&publish))).await.map_err(|_| Failure::timeout())??;
        }
        timeout_at(deadline, place.is_first.notified()).await.map_err(|_| Failure::timeout())?;
        let left = deadline.checked_duration_since(Instant::now()).ok_or_else(Failure::timeout)?;
        Ok(Object::of_published(&publish.deadline(left).await?).into())
    };

    // The attempt before a resend may have been stored.
    let as_told = move |failure: Failure| if is_resend { failure.with_outcome(Outcome::Unknown) } else { failure };
    Ok(Box::pin(async move { attempt.await.map_err(as_told) }))
}

async fn check_window(publish: &Publish) -> Result<()> {
    if publish.dedup_window().await? >= DEDUP_WINDOW_MIN {
        return Ok(());
    }
    Err(Failure::invalid("the topic may have forgotten the first attempt; give it a dedup_window of 2m or more"))
}

/// Binds an id to its user, so that nobody can suppress another's message. A user's name has no line break.
fn deduplication_id(user: &str, id: &str) -> Result<Digest> {
    if !(1..=ID_BYTES_MAX).contains(&id.len()) {
        return Err(Failure::invalid(format!("`id` must have 1 to {ID_BYTES_MAX} bytes")));
    }
    Ok(digest(&SHA256, format!("{user}\n{id}").as_bytes()))
}

/// The place of a publish in its queue.
struct Place {
    caller: Rc<Caller>,
    topic: Topic,
    is_first: Rc<Notify>,
}

impl Place {
    fn last(caller: &Rc<Caller>, topic: Topic) -> Self {
        let is_first = Rc::new(Notify::new());
        let mut queues = caller.publishes.borrow_mut();
        let queue = queues.entry(topic.name().to_owned()).or_default();
        queue.push_back(is_first.clone());
        queue[0].notify_one();
        Self { caller: caller.clone(), topic, is_first }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut queues = self.caller.publishes.borrow_mut();
        let queue = queues.get_mut(self.topic.name()).expect("a queue lasts as long as its places");
        queue.retain(|other| !Rc::ptr_eq(other, &self.is_first));
        match queue.front() {
            Some(first) => first.notify_one(),
            None => _ = queues.remove(self.topic.name()),
        }
    }
}
