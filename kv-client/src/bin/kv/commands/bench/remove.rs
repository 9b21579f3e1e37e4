//! `bench --remove`: deletes the benchmark's keys after the run.

use std::future::IntoFuture;

use futures_util::{StreamExt, TryStreamExt, stream};
use kv_client::load::{Kv, Plan};

use crate::output::exit::Exit;

/// Deletes the benchmark keys numbered `0..used`, at the same concurrency as the benchmark itself.
///
/// # Errors
/// Fails on the first key that can't be deleted, or on Ctrl-C. The remaining keys are left in place.
pub(super) async fn keys(targets: &[Kv], plan: &Plan, used: u64) -> Result<(), Exit> {
    let clients = targets.iter().map(|target| &target.client).cycle();
    let deletes = (0..used).zip(clients).map(|(number, client)| client.delete(plan.keys.key(number)).into_future());
    let deletes = stream::iter(deletes).buffer_unordered(plan.out as usize);
    let failure = tokio::select! {
        deleted = deletes.try_for_each(|_receipt| async { Ok(()) }) => match deleted {
            Ok(()) => return Ok(()),
            Err(error) => format!("not all keys of the benchmark could be deleted: {error}"),
        },
        () = crate::signals::ctrl_c() => "interrupted before all keys of the benchmark were deleted".to_owned(),
    };
    Err(Exit::Failure(failure))
}
