//! The `Topics` gRPC service. This module only converts messages. The [gateway](crate::api::gateway::topics) executes
//! the calls.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream::BoxStream};
use kv_client::{
    Client, Error,
    topic_text::time_ms,
    topics::{Delivery, Message, Published, Received, Start, TopicOptions, TopicStatus, Verdict, WhenFull},
};
use kv_proto::{
    limits::DEADLINE_DEFAULT,
    methods::Method,
    v1::{self, ack_request},
};
use tonic::{Code, Request, Response, Status};

use super::{
    Answer,
    kv::{KvService, allow_retries, forbid_retries, timeout_of},
};
use crate::{
    access::Caller,
    api::gateway::{
        Gateway,
        topics::{SubscriptionItem, TopicError, delivery_ids, id_texts, nack},
    },
    convert::{error_to_status, refused_call},
    net::{accept::call_accounting::AdmittedCall, admission::Demand},
};

/// A request to claim topic messages stops waiting this long before its deadline, so that a message arriving at the
/// last moment can still be delivered. The margin is capped at half of the request's timeout.
const CLAIM_MARGIN: Duration = Duration::from_secs(1);

impl KvService {
    /// Returns the gateway for a request, its caller, and the timeout for each of its operations.
    fn request_context<T>(&self, request: &Request<T>) -> Result<(Gateway, Caller, Duration), Status> {
        let time = timeout_of(request.metadata()).unwrap_or(DEADLINE_DEFAULT);
        Ok((self.gateway(request.metadata(), Method::Other)?, Caller::of(request.extensions()), time))
    }

    fn client<T>(&self, request: Request<T>) -> Result<(Client, T), Status> {
        let (gateway, caller, time) = self.request_context(&request)?;
        Ok((gateway.client(caller, time), request.into_inner()))
    }
}

/// Handlers for the `Topics` gRPC service.
impl KvService {
    pub(super) async fn create_topic(
        self: Arc<Self>,
        request: Request<v1::CreateTopicRequest>,
    ) -> Answer<v1::CreateTopicResponse> {
        let (client, v1::CreateTopicRequest { topic, settings }) = self.client(request)?;
        client.topic(topic).create(options_from_wire(settings.unwrap_or_default())).await.map_err(to_status)?;
        Ok(Response::new(v1::CreateTopicResponse {}))
    }

    pub(super) async fn describe_topic(
        self: Arc<Self>,
        request: Request<v1::DescribeTopicRequest>,
    ) -> Answer<v1::DescribeTopicResponse> {
        let (client, request) = self.client(request)?;
        Ok(Response::new(status_to_wire(&client.topic(request.topic).describe().await.map_err(to_status)?)))
    }

    pub(super) async fn list_topics(
        self: Arc<Self>,
        request: Request<v1::ListTopicsRequest>,
    ) -> Answer<v1::ListTopicsResponse> {
        let (client, request) = self.client(request)?;
        let topics = client.topics_with_prefix(&request.prefix).await.map_err(to_status)?;
        Ok(Response::new(v1::ListTopicsResponse { topics }))
    }

    pub(super) async fn delete_topic(
        self: Arc<Self>,
        request: Request<v1::DeleteTopicRequest>,
    ) -> Answer<v1::DeleteTopicResponse> {
        let (client, request) = self.client(request)?;
        client.topic(request.topic).delete().await.map_err(to_status)?;
        Ok(Response::new(v1::DeleteTopicResponse {}))
    }

    pub(super) async fn publish(self: Arc<Self>, request: Request<v1::PublishRequest>) -> Answer<v1::PublishResponse> {
        let plain = |v1::PublishRequest { topic, values, key }| v1::PublishWithRequest {
            topic,
            values,
            key,
            ..Default::default()
        };
        self.publish_with(request.map(plain)).await
    }

    pub(super) async fn publish_with(
        self: Arc<Self>,
        request: Request<v1::PublishWithRequest>,
    ) -> Answer<v1::PublishResponse> {
        if request.get_ref().id.is_empty() {
            forbid_retries(&request)?;
        } else {
            allow_retries(&request);
        }
        let (gateway, caller, time) = self.request_context(&request)?;
        let v1::PublishWithRequest { topic, values, key, delay_ms, id } = request.into_inner();
        let mut publish = gateway.client(caller.clone(), time).topic(topic).publish_batch(values).key(key);
        if let Some(delay) = optional_time(delay_ms) {
            publish = publish.delay(delay);
        }
        if !id.is_empty() {
            publish = publish.id(id);
        }
        Ok(Response::new(published_to_wire(gateway.publish(&caller, publish).await.map_err(to_status)?)))
    }

    pub(super) async fn subscribe(
        self: Arc<Self>,
        request: Request<v1::SubscribeRequest>,
    ) -> Answer<BoxStream<'static, Result<v1::SubscribeResponse, Status>>> {
        let (gateway, caller, time) = self.request_context(&request)?;
        let request = request.into_inner();
        let start =
            if request.position.is_empty() { Start::Now } else { request.position.parse().map_err(to_status)? };
        let news = gateway.subscribe(caller, time, &request.topic, start).await.map_err(to_status)?;
        Ok(Response::new(news.map_ok(subscription_item_to_wire).map_err(to_status).boxed()))
    }

    pub(super) async fn claim(self: Arc<Self>, request: Request<v1::ClaimRequest>) -> Answer<v1::ClaimResponse> {
        let mut wait_max = timeout_of(request.metadata()).map(|time| time - CLAIM_MARGIN.min(time / 2));
        if let Some(AdmittedCall { call, waited }) = request.extensions().get() {
            wait_max = wait_max.map(|wait| wait.saturating_sub(*waited));

            // A claim that doesn't wait for messages runs like a unary call. Like a read, it may wait for memory, so it
            // must not hold a write slot.
            if request.get_ref().wait_ms == 0 {
                call.set_finite();
                call.keep(call.connection().admit(Demand::Read).await.map_err(|error| error_to_status(&error))?);
            }
        }

        let (gateway, caller, time) = self.request_context(&request)?;
        let mut request = request.into_inner();
        request.wait_ms = request.wait_ms.min(wait_max.map_or(u64::MAX, |wait| wait.as_millis() as u64));
        let answer = |deliveries: &[Delivery]| deliveries.iter().map(delivery_to_wire).collect();
        let deliveries = gateway.claim(caller, time, request, answer).await.map_err(to_status)?;
        Ok(Response::new(v1::ClaimResponse { deliveries }))
    }

    pub(super) async fn ack(self: Arc<Self>, request: Request<v1::AckRequest>) -> Answer<v1::AckResponse> {
        let (client, v1::AckRequest { topic, group, ids, verdict }) = self.client(request)?;
        let verdict = match verdict {
            None => Verdict::Done,
            Some(ack_request::Verdict::RetryAfterMs(millis)) => Verdict::RetryAfter(Duration::from_millis(millis)),
            Some(ack_request::Verdict::ExtendMs(millis)) => Verdict::Extend(Duration::from_millis(millis)),
        };
        let ids = delivery_ids(&ids).map_err(to_status)?;
        let late = client.topic(topic).group(group).settle(ids, verdict).await.map_err(to_status)?;
        Ok(Response::new(v1::AckResponse { late: id_texts(&late) }))
    }

    pub(super) async fn fail(self: Arc<Self>, request: Request<v1::FailRequest>) -> Answer<v1::AckResponse> {
        let (client, v1::FailRequest { topic, group, ids, reason, retry_after_ms, dead }) = self.client(request)?;
        let ids = delivery_ids(&ids).map_err(to_status)?;
        let nack = nack(&reason, retry_after_ms.map(Duration::from_millis), dead);
        let late = client.topic(topic).group(group).fail(ids, nack).await.map_err(to_status)?;
        Ok(Response::new(v1::AckResponse { late: id_texts(&late) }))
    }
}

fn to_status(error: Error) -> Status {
    match TopicError::from(error) {
        TopicError::NotFound(message) => refused_call(Code::NotFound, &message),
        TopicError::Conflict(message) => refused_call(Code::AlreadyExists, &message),
        TopicError::HistoryLost(message) => refused_call(Code::OutOfRange, &message),
        TopicError::Other(error) => error_to_status(&error),
    }
}

fn options_from_wire(settings: v1::TopicSettings) -> TopicOptions {
    let mut options = TopicOptions::default().partitions(settings.partitions.max(1));
    options.is_queue = settings.queue;
    options.groups = settings.groups;
    options.max_messages = Some(settings.messages_max).filter(|most| *most > 0);
    options.max_bytes = settings.bytes_max.or(options.max_bytes).filter(|most| *most > 0);
    options.max_age = optional_time(settings.age_ms_max);
    options.max_attempts = settings.attempts_max.or(options.max_attempts).filter(|most| *most > 0);

    options.min_backoff = optional_time(settings.backoff_ms_min).unwrap_or(options.min_backoff);
    options.max_backoff = optional_time(settings.backoff_ms_max).unwrap_or(options.min_backoff);
    options.dedup_window = optional_time(settings.dedup_window_ms).unwrap_or(options.dedup_window);
    options.is_ordered = settings.ordered;
    options.when_full(if settings.drop_oldest { WhenFull::DropOldest } else { WhenFull::Refuse })
}

fn status_to_wire(status: &TopicStatus) -> v1::DescribeTopicResponse {
    let options = &status.options;
    let settings = v1::TopicSettings {
        partitions: options.partitions,
        queue: options.is_queue,
        messages_max: options.max_messages.unwrap_or(0),
        bytes_max: options.max_bytes.or(Some(0)),
        age_ms_max: options.max_age.map_or(0, |age| age.as_millis() as u64),
        attempts_max: options.max_attempts.or(Some(0)),
        drop_oldest: options.when_full == WhenFull::DropOldest,
        groups: options.groups.clone(),
        backoff_ms_min: options.min_backoff.as_millis() as u64,
        backoff_ms_max: options.max_backoff.as_millis() as u64,
        dedup_window_ms: options.dedup_window.as_millis() as u64,
        ordered: options.is_ordered,
    };

    let partitions = status.partitions.iter().map(|partition| v1::TopicPartitionStatus {
        first: partition.first,
        next: partition.next,
        messages: partition.messages,
        bytes: partition.bytes,
        dropped: partition.dropped,
        oldest_time_ms: time_ms(partition.oldest).unwrap_or(0),
        delayed: partition.delayed,
        delayed_bytes: partition.delayed_bytes,
    });

    let groups = status.groups().into_iter().map(|group| v1::TopicGroupStatus {
        name: group.name,
        waiting: group.waiting,
        pending: group.pending,
        dead: group.dead,
    });

    v1::DescribeTopicResponse { settings: Some(settings), partitions: partitions.collect(), groups: groups.collect() }
}

/// Converts milliseconds to a duration, treating 0 as unset.
fn optional_time(millis: u64) -> Option<Duration> {
    (millis > 0).then(|| Duration::from_millis(millis))
}

fn published_to_wire(published: Published) -> v1::PublishResponse {
    let Published { partition, offset, is_delayed, is_duplicate, .. } = published;
    v1::PublishResponse { partition, offset, delayed: is_delayed, duplicate: is_duplicate }
}

fn delivery_to_wire(delivery: &Delivery) -> v1::TopicDelivery {
    v1::TopicDelivery {
        id: delivery.id().to_string(),
        partition: delivery.partition,
        offset: delivery.offset,
        message: Some(message_to_wire(delivery)),
        attempts: delivery.attempts,
    }
}

fn message_to_wire(message: &Message) -> v1::TopicMessage {
    let value = message.value.clone();
    let key = message.key.clone().unwrap_or_default();
    v1::TopicMessage { value, key, time_ms: time_ms(message.time).unwrap_or(0) }
}

fn subscription_item_to_wire((received, position): SubscriptionItem) -> v1::SubscribeResponse {
    let bare = v1::SubscribeResponse { position, ..Default::default() };
    match received {
        None => bare,
        Some(Received::Dropped { partition, count }) => v1::SubscribeResponse { partition, dropped: count, ..bare },
        Some(Received::Message(message)) => {
            let Message { partition, offset, .. } = message;
            v1::SubscribeResponse { partition, offset, message: Some(message_to_wire(&message)), ..bare }
        }
    }
}
