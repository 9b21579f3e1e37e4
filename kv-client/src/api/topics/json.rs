//! JSON-encoded messages. Readers decode each message explicitly, so they can still settle the delivery of a message
//! that fails to decode.

use serde::{Serialize, de::DeserializeOwned};

use super::{Message, Publish, Topic};
use crate::{
    api::{
        json::{decode, encode},
        operations::transaction::{Transaction, interactive::Txn},
    },
    model::error::Result,
};

impl Topic {
    /// Publishes a value encoded as JSON.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let sizes = kv_client::testing::MemoryKv::new().client().topic("sizes");
    /// # sizes.create(Default::default()).await?;
    /// sizes.publish_json(&(640, 480))?.await?;
    /// let job = sizes.consume("workers").await?.next().await.expect("the topic is there")?;
    /// assert_eq!(job.json::<(u32, u32)>()?, (640, 480));
    /// let error = job.json::<String>().unwrap_err();
    /// assert_eq!(error.key().unwrap(), b"topics/sizes/{sizes/0}m/00000000000000000000");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails with `Invalid` if the value can't be serialized.
    pub fn publish_json(&self, value: &impl Serialize) -> Result<Publish> {
        encode(self.prefix().as_bytes(), value).map(|value| self.publish(value))
    }
}

impl Transaction {
    /// Publishes a value encoded as JSON if the transaction commits.
    ///
    /// # Errors
    /// Fails with `Invalid` if the value can't be serialized.
    pub fn publish_json(self, topic: &Topic, value: &impl Serialize) -> Result<Self> {
        encode(topic.prefix().as_bytes(), value).map(|value| self.publish(topic, value))
    }
}

impl Txn {
    /// Publishes a value encoded as JSON when the transaction commits.
    ///
    /// # Errors
    /// Fails with `Invalid` if the value can't be serialized.
    pub fn publish_json(&self, topic: &Topic, value: &impl Serialize) -> Result<()> {
        encode(topic.prefix().as_bytes(), value).map(|value| self.publish(topic, value))
    }
}

impl Message {
    /// Deserializes the message's value from JSON.
    ///
    /// # Errors
    /// Fails with `Invalid` if the value is not valid JSON for `T`. The error includes the key under which the message
    /// is stored.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        decode(Some(self.stored_key().as_bytes()), &self.value)
    }
}
