//! Wire conversions for transactions and their outcomes.

use kv_core::{
    command::{
        Increment, Lifetime, Mutation, RangeDigest, RangeRequirement, RejectedWrite, Transacted, Transaction,
        counter::Bounds, transaction::RejectionFields,
    },
    error::Error,
    refusal::Refusal,
    types::{Key, Revision, Ttl, Value},
};

use super::{
    scan::{range_from_wire, range_to_wire},
    topic::{command_from_wire, command_to_wire, result_from_wire, result_to_wire},
    values::{entry_from_wire, entry_to_wire, session_from_wire, ttl_if_set},
};
use crate::v1::{self, transact_response::Outcome};

/// Encodes a transaction as a `Transact` operation, or as an `Execute` operation if it has increments or a topic
/// command. `session` is sent as the idempotency key, in place of the one stored in `transaction`.
pub fn transaction_to_operation(transaction: &Transaction, session: Option<v1::SessionStamp>) -> v1::op::Operation {
    let plain = transaction_to_wire(transaction, session);
    if !transaction.computes() {
        return v1::op::Operation::Transact(plain);
    }
    v1::op::Operation::Execute(Box::new(v1::ExecuteRequest {
        transaction: Some(plain),
        increments: transaction.increments.iter().map(increment_to_wire).collect(),
        topic: transaction.topic.as_deref().map(command_to_wire),
    }))
}

/// Encodes an increment. If it has a TTL or bounds, its key goes into `expiring_key` or `bounded_key`, so that an older
/// node rejects it.
pub fn increment_to_wire(Increment { key, by, bounds, ttl }: &Increment) -> v1::Addition {
    let key = key.as_bytes().clone();
    let rest = v1::Addition { by: *by, at_least: bounds.at_least(), at_most: bounds.at_most(), ..Default::default() };
    match ttl {
        Some(ttl) => v1::Addition { expiring_key: key, ttl_ms: ttl.millis(), ..rest },
        None if bounds.is_set() => v1::Addition { bounded_key: key, ..rest },
        None => v1::Addition { key, ..rest },
    }
}

/// Decodes an increment. Bounds or a TTL are rejected if they come with a key field that lets an older node ignore them.
pub fn increment_from_wire(addition: v1::Addition) -> Result<Increment, Error> {
    let v1::Addition { key, by, bounded_key, at_least, at_most, expiring_key, ttl_ms } = addition;
    if (!key.is_empty() || !bounded_key.is_empty()) && (!expiring_key.is_empty() || ttl_ms != 0) {
        return Err(Error::invalid(
            "an increment with ttl_ms has its key in expiring_key; leave key and bounded_key out",
        ));
    }
    if !key.is_empty() && (!bounded_key.is_empty() || at_least.is_some() || at_most.is_some()) {
        return Err(Error::invalid("an increment with bounds has its key in bounded_key; leave key out"));
    }
    let key = Key::new([key, bounded_key, expiring_key].into_iter().find(|key| !key.is_empty()).unwrap_or_default())?;
    Ok(Increment { key, by, bounds: Bounds::new(at_least, at_most)?, ttl: ttl_if_set(ttl_ms)? })
}

/// Encodes a transaction's requirements, reads and mutations, with `session` as its idempotency key.
pub fn transaction_to_wire(transaction: &Transaction, session: Option<v1::SessionStamp>) -> v1::TransactRequest {
    let requirement = |(key, revision): &(Key, Revision)| v1::Requirement {
        key: key.as_bytes().clone(),
        revision: revision.0,
        range: None,
    };
    let range = |range| v1::Requirement { range: Some(range_requirement_to_wire(range)), ..Default::default() };
    let mutation = |Mutation { key, put }: &Mutation| {
        let key = key.as_bytes().clone();
        let rest = v1::Mutation::default();
        match put.as_ref().map(|(value, lifetime)| (value.as_bytes().clone(), *lifetime)) {
            None => v1::Mutation { key, delete: true, ..rest },
            Some((value, Lifetime::Kept)) => v1::Mutation { key_keeping_ttl: key, value, ..rest },
            Some((value, lifetime)) => {
                v1::Mutation { key, value, ttl_ms: lifetime.ttl().map_or(0, Ttl::millis), ..rest }
            }
        }
    };
    v1::TransactRequest {
        requirements: transaction
            .requirements
            .iter()
            .map(requirement)
            .chain(transaction.ranges.iter().map(range))
            .collect(),
        reads: transaction.reads.iter().map(|key| key.as_bytes().clone()).collect(),
        mutations: transaction.mutations.iter().map(mutation).collect(),
        session,
    }
}

/// Encodes a range requirement.
pub fn range_requirement_to_wire(required: &RangeRequirement) -> v1::RangeRequirement {
    v1::RangeRequirement { range: Some(range_to_wire(&required.range())), digest: required.digest.to_string() }
}

/// Decodes and validates a range requirement.
pub fn range_requirement_from_wire(required: v1::RangeRequirement) -> Result<RangeRequirement, Error> {
    let digest = if required.digest.is_empty() { RangeDigest::default() } else { required.digest.parse()? };
    RangeRequirement::new(range_from_wire(required.range)?, digest)
}

/// Decodes a transaction, and runs all validation that does not depend on the shard's state.
pub fn transaction_from_wire(request: v1::TransactRequest) -> Result<Transaction, Error> {
    execution_from_wire(v1::ExecuteRequest { transaction: Some(request), ..v1::ExecuteRequest::default() })
}

/// Decodes a transaction that may include increments or a topic command, and runs all validation that does not depend
/// on the shard's state.
pub fn execution_from_wire(execution: v1::ExecuteRequest) -> Result<Transaction, Error> {
    let request = execution.transaction.unwrap_or_default();
    let (mut requirements, mut ranges) = (Vec::new(), Vec::new());
    for v1::Requirement { key, revision, range } in request.requirements {
        match range {
            None if ranges.is_empty() => requirements.push((Key::new(key)?, Revision(revision))),
            Some(range) if key.is_empty() && revision == 0 => ranges.push(range_requirement_from_wire(range)?),
            None => return Err(Error::invalid("a requirement on a key follows one on a range; list the ranges last")),
            Some(_) => return Err(Error::invalid("a requirement on a range has a key or revision; leave both out")),
        }
    }
    let transaction = Transaction {
        requirements,
        ranges,
        reads: request.reads.into_iter().map(Key::new).collect::<Result<_, _>>()?,
        mutations: request.mutations.into_iter().map(mutation_from_wire).collect::<Result<_, _>>()?,
        increments: execution.increments.into_iter().map(increment_from_wire).collect::<Result<_, _>>()?,
        topic: execution.topic.map(command_from_wire).transpose()?.map(Box::new),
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

/// Encodes a transaction's outcome: committed, rejected, aborted, or failed on an unmet requirement.
pub fn transacted_to_wire(transacted: Transacted) -> v1::TransactResponse {
    let mut refused_write = None;
    let outcome = match transacted {
        Transacted::Committed { revisions, reads, topic } => Outcome::Committed(v1::Committed {
            revisions: revisions.into_iter().map(|revision| revision.0).collect(),
            reads_forgotten: reads.is_none(),
            topic: topic.map(|result| Box::new(result_to_wire(result))),
            reads: reads.into_iter().flatten().map(|read| v1::ReadResult { entry: read.map(entry_to_wire) }).collect(),
        }),
        Transacted::Refused(refusal) => Outcome::Refused(refusal as i32),
        Transacted::Rejected(write) => {
            let RejectionFields { code, index, counter } = write.fields();
            refused_write = Some(v1::RefusedWrite { index, counter });
            Outcome::Refused(code.into())
        }
        Transacted::Aborted => Outcome::Aborted(v1::Aborted {}),
        Transacted::Unmet { requirement, current } => {
            Outcome::Unmet(v1::Unmet { requirement: requirement as u32, current: current.0 })
        }
    };
    v1::TransactResponse { outcome: Some(outcome), refused_write }
}

/// Decodes a transaction's outcome. Returns `None` if `response` is not valid for the submitted transaction, `asked`.
pub fn transacted_from_wire(response: v1::TransactResponse, asked: &Transaction) -> Option<Transacted> {
    match response.outcome? {
        Outcome::Refused(number) => match response.refused_write {
            Some(v1::RefusedWrite { index, counter }) => {
                let write = RejectedWrite::of(RejectionFields { code: number.try_into().ok()?, index, counter })?;
                write.key(asked).map(|_| Transacted::Rejected(write))
            }
            None => Refusal::of(number.try_into().ok()?).ok().map(Transacted::Refused),
        },
        Outcome::Aborted(_) => Some(Transacted::Aborted),
        Outcome::Unmet(unmet) => {
            let count = asked.requirements.len() + asked.ranges.len();
            let requirement = usize::try_from(unmet.requirement).ok().filter(|at| *at < count)?;
            Some(Transacted::Unmet { requirement, current: Revision(unmet.current) })
        }
        Outcome::Committed(v1::Committed { revisions, reads, reads_forgotten, topic }) => {
            if revisions.len() != asked.mutations.len() + asked.increments.len()
                || !(reads_forgotten || reads.len() == asked.reads.len())
            {
                return None;
            }
            let reads = reads.into_iter().map(|read| read.entry.map(entry_from_wire).transpose());
            let reads: Vec<_> = reads.collect::<Result<_, _>>().ok()?;
            let reads = Some(reads).filter(|reads| reads.len() == asked.reads.len());
            let topic = match &asked.topic {
                Some(command) => Some(result_from_wire(*topic?, &command.action)?),
                None => None,
            };
            Some(Transacted::Committed { revisions: revisions.into_iter().map(Revision).collect(), reads, topic })
        }
    }
}
