//! `topic delayed`: lists the delayed messages that are not due yet.

use kv_client::{admin::format::span, topics::Topic};
use serde_json::json;

use crate::output::{Format, Output, exit::Exit, json_bytes, json_line, shown};

pub(super) async fn list(topic: Topic, output: &Output) -> Result<(), Exit> {
    let mut delayed = topic.delayed().await?;
    while let Some(message) = delayed.next().await.transpose()? {
        let partition = message.partition;
        let mut text = Vec::new();
        match output.format {
            Format::Table => {
                let due_in = span(message.due_in.as_secs());
                let key = message.key.map_or_default(|key| format!("key {}  ", shown(&key)));
                text.extend(
                    format!("partition {partition}  due in {due_in}  {key}{}\n", shown(&message.value)).bytes(),
                );
            }
            Format::Raw => output.raw_line(&mut text, &[], Some(&message.value)),
            Format::Json => {
                let mut object = json!({ "partition": partition, "due_in_ms": message.due_in.as_millis() as u64 });
                message.key.iter().for_each(|key| json_bytes(&mut object, "key", key));
                json_bytes(&mut object, "value", &message.value);
                json_line(&mut text, &object);
            }
        }
        output.write_chunk(text).await?;
    }
    output.check_exact()
}
