//! Tests that forged records, which no real client would write, don't affect other blobs.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_foreign_registration_is_reported_and_holds_up_no_other_garbage() {
    let registration = format!("blobs/b/u/{:032x}", 0);
    let piece = format!("blobs/b/c/{:032x}/0", 0);

    // The second value is a garbage registration with an empty blob name.
    for value in ["?", "\x01\x01"] {
        let (kv, bucket) = start();
        kv.client().with_record_access().put(&registration, value).await.unwrap();
        kv.client().with_record_access().put(&piece, "1").await.unwrap();
        bucket.put("x", "1").await.unwrap();
        bucket.delete("x").await.unwrap();
        kv.advance(HOUR);

        let error = bucket.grace(Duration::ZERO).collect_garbage().deep().await.unwrap_err();
        assert_eq!(keys(&kv, "blobs/").await, [piece.clone(), registration.clone()]);
        assert!(error.message().contains(&registration), "{error}");
    }
}

#[cfg(feature = "object-store")]
#[tokio::test]
async fn a_forged_size_fails_before_the_reader_allocates_it() {
    use ::object_store::{ObjectStoreExt, path::Path};

    let (kv, bucket) = start();
    bucket.put("x", content(1, 2 * PIECE_BYTES)).await.unwrap();
    let mut manifest = kv.client().get("blobs/b/o/x").await.unwrap().unwrap().value.to_vec();
    manifest[17..25].copy_from_slice(&(1_u64 << 60).to_le_bytes());
    kv.client().with_record_access().put("blobs/b/o/x", manifest).await.unwrap();

    let error = ObjectStoreExt::get(&bucket, &Path::from("x")).await.unwrap_err();
    assert!(error.to_string().contains("is damaged"), "{error}");
}
