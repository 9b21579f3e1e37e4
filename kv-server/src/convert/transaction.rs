//! Converts transactions and their outcomes.

use kv_core::{
    command::{Lifetime, Mutation, Transacted, Transaction},
    error::Error,
    types::{Key, Revision, Value},
};
use kv_proto::v1::{self, transact_response::Outcome};

use super::{
    answer::entry_to_wire,
    request::{session_from_wire, ttl_if_set},
};

/// Decodes a transaction, and checks all that does not depend on the state.
pub(super) fn transaction_from_wire(request: v1::TransactRequest) -> Result<Transaction, Error> {
    let requirement = |required: v1::Requirement| Ok((Key::new(required.key)?, Revision(required.revision)));
    let transaction = Transaction {
        requirements: request.requirements.into_iter().map(requirement).collect::<Result<_, Error>>()?,
        reads: request.reads.into_iter().map(Key::new).collect::<Result<_, _>>()?,
        mutations: request.mutations.into_iter().map(mutation_from_wire).collect::<Result<_, _>>()?,
        session: session_from_wire(request.session)?,
    };
    transaction.check().map(|()| transaction)
}

fn mutation_from_wire(mutation: v1::Mutation) -> Result<Mutation, Error> {
    if !mutation.key_keeping_ttl.is_empty() {
        if !mutation.key.is_empty() || mutation.delete || mutation.ttl_ms != 0 {
            return Err(Error::invalid(
                "a mutation with key_keeping_ttl has only a value; leave key, delete and ttl_ms out",
            ));
        }
        let put = Some((Value::new(mutation.value)?, Lifetime::Kept));
        return Ok(Mutation { key: Key::new(mutation.key_keeping_ttl)?, put });
    }
    let put = match mutation.delete {
        false => Some((Value::new(mutation.value)?, ttl_if_set(mutation.ttl_ms)?.into())),
        true if mutation.value.is_empty() && mutation.ttl_ms == 0 => None,
        true => return Err(Error::invalid("a mutation that deletes has a value or a time to live; leave both out")),
    };
    Ok(Mutation { key: Key::new(mutation.key)?, put })
}

/// Encodes the outcome of a transaction.
pub(super) fn transacted_to_wire(transacted: Transacted) -> v1::TransactResponse {
    let outcome = match transacted {
        Transacted::Committed { revisions, reads } => Outcome::Committed(v1::Committed {
            revisions: revisions.into_iter().map(|revision| revision.0).collect(),
            reads_forgotten: reads.is_none(),
            reads: reads.into_iter().flatten().map(|read| v1::ReadResult { entry: read.map(entry_to_wire) }).collect(),
        }),
        Transacted::Aborted => Outcome::Aborted(v1::Aborted {}),
        Transacted::Unmet { requirement, current } => {
            Outcome::Unmet(v1::Unmet { requirement: requirement as u32, current: current.0 })
        }
    };
    v1::TransactResponse { outcome: Some(outcome) }
}
