//! The methods by which a transaction publishes and acknowledges.

use super::{Delivery, Topic, TopicPart};
use crate::{
    api::operations::transaction::{Transaction, interactive::Txn},
    model::value::IntoValue,
};

impl Transaction {
    /// Publishes a message if the transaction commits. A transaction publishes to one partition, and then acknowledges nothing.
    pub fn publish(self, topic: &Topic, value: impl IntoValue) -> Self {
        self.publish_with_key(topic, "", value)
    }

    /// The same with the [key](crate::topics::Publish::key) that chooses the partition.
    pub fn publish_with_key(self, topic: &Topic, key: impl AsRef<[u8]>, value: impl IntoValue) -> Self {
        self.on_topic(Ok(TopicPart::Publish(topic.publish(value).key(key))))
    }

    /// Acknowledges a delivery. If that has gone to another consumer, the transaction fails with `Conflict`. So its writes
    /// happen once for each message. All deliveries of a transaction are of one group and one partition.
    pub fn ack(self, delivery: &Delivery) -> Self {
        self.on_topic(delivery.ack_part())
    }
}

impl Txn {
    /// Publishes a message with the commit: see [`Transaction::publish`].
    pub fn publish(&self, topic: &Topic, value: impl IntoValue) {
        self.publish_with_key(topic, "", value);
    }

    /// The same with the key that chooses the partition.
    pub fn publish_with_key(&self, topic: &Topic, key: impl AsRef<[u8]>, value: impl IntoValue) {
        let key = key.as_ref();
        let value = value.into();
        self.change(|commit| commit.publish_with_key(topic, key, value));
    }

    /// Acknowledges a delivery with the commit: see [`Transaction::ack`].
    pub fn ack(&self, delivery: &Delivery) {
        self.change(|commit| commit.ack(delivery));
    }
}
