//! Runs the `object_store` crate's conformance tests against a bucket.

use std::assert_matches;

use object_store::{ObjectStore, ObjectStoreExt, integration, path::Path};

use super::{PIECE_BYTES, assert_only, content, start};

macro_rules! theirs {
    ($($test:ident($($argument:expr)?)),*) => {$(
        #[tokio::test]
        async fn $test() {
            integration::$test(&start().1 $(, $argument)?).await;
        }
    )*};
}

theirs!(
    put_get_delete_list(),
    put_get_attributes(),
    get_opts(),
    put_opts(true),
    stream_get(),
    list_uses_directories_correctly(),
    list_with_delimiter(),
    list_with_offset_exclusivity(),
    rename_and_copy(),
    copy_if_not_exists(),
    copy_rename_nonexistent_object(),
    multipart_race_condition(true),
    multipart_out_of_order()
);

#[tokio::test]
async fn get_nonexistent_object() {
    let read = integration::get_nonexistent_object(&start().1, None).await;
    assert_matches!(read, Err(object_store::Error::NotFound { .. }));
}

#[tokio::test]
async fn an_upload_with_a_missing_part_does_not_complete() {
    let (kv, bucket) = start();
    let mut upload = bucket.put_multipart(&Path::from("x")).await.unwrap();
    drop(upload.put_part(content(1, PIECE_BYTES).into()));
    upload.put_part(content(2, PIECE_BYTES).into()).await.unwrap();
    assert!(upload.complete().await.unwrap_err().to_string().contains("not awaited"));
    assert_only(&kv, None).await;
}

#[tokio::test]
async fn a_listing_skips_a_large_directory_and_nothing_else() {
    let (_, bucket) = start();
    for name in (0..1_010).map(|number| format!("d/{number}")).chain(["d0".to_owned(), "e/1".to_owned()]) {
        bucket.put(name, "").await.unwrap();
    }
    let listed = bucket.list_with_delimiter(None).await.unwrap();
    assert_eq!(listed.common_prefixes, ["d", "e"].map(Path::from));
    assert_eq!(listed.objects.into_iter().map(|object| object.location).collect::<Vec<_>>(), [Path::from("d0")]);
}
