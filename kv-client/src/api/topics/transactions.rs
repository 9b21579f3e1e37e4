//! Transaction methods for publishing and acknowledging messages.

use super::{Delivery, Topic, TopicPart};
use crate::{
    api::operations::transaction::{Transaction, interactive::Txn},
    model::value::IntoValue,
};

impl Transaction {
    /// Publishes a message if the transaction commits. A transaction can only publish to one partition, and can't both
    /// publish and acknowledge messages.
    pub fn publish(self, topic: &Topic, value: impl IntoValue) -> Self {
        self.publish_with_key(topic, "", value)
    }

    /// Publishes a message if the transaction commits, using the [key](crate::topics::Publish::key) to choose the
    /// partition. The restrictions of [`Self::publish`] apply.
    pub fn publish_with_key(self, topic: &Topic, key: impl AsRef<[u8]>, value: impl IntoValue) -> Self {
        self.on_topic(Ok(TopicPart::Publish(topic.publish(value).key(key))))
    }

    /// Acknowledges a delivery as part of the transaction. If the message was redelivered to another consumer, the
    /// transaction fails with `Conflict`, so its writes happen only once per message. All deliveries in a transaction
    /// must belong to the same group and partition.
    pub fn ack(self, delivery: &Delivery) -> Self {
        self.on_topic(delivery.ack_part())
    }
}

impl Txn {
    /// Publishes a message when the transaction commits. See [`Transaction::publish`].
    pub fn publish(&self, topic: &Topic, value: impl IntoValue) {
        self.publish_with_key(topic, "", value);
    }

    /// Publishes a message when the transaction commits, using `key` to choose the partition.
    pub fn publish_with_key(&self, topic: &Topic, key: impl AsRef<[u8]>, value: impl IntoValue) {
        let key = key.as_ref();
        let value = value.into();
        self.change(|commit| commit.publish_with_key(topic, key, value));
    }

    /// Acknowledges a delivery when the transaction commits. See [`Transaction::ack`].
    pub fn ack(&self, delivery: &Delivery) {
        self.change(|commit| commit.ack(delivery));
    }
}
