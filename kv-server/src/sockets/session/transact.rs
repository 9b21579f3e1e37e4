//! The `transact` method, which only backends (tickets with the `all` permission) may call.

use std::{rc::Rc, time::Duration};

use super::{caller::Caller, calls::Call};
use crate::api::json::{failure::Result, params::Params, transaction};

pub(super) fn transact(caller: &Rc<Caller>, params: &mut Params, timeout: Duration) -> Result<Call> {
    caller.require_all("run transactions")?;

    let steps = transaction::read(params, &|step| caller.writable_topic(step), &caller.rights.user)?;
    let transact = caller.hub.client.transact(steps).deadline(timeout);
    Ok(Box::pin(async { Ok(transaction::answer(&transact.await?)) }))
}
