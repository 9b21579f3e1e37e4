//! Checks strict serializability of list-append transactions, using the method of Elle (Kingsbury and Alvaro).
//!
//! Every read of a key must be a prefix of the longest read of that key, which therefore reveals the order of the key's
//! appends. Appends that were never read come after those, in any order. A transaction with an unknown outcome counts
//! as committed if one of its elements was read. All dependencies follow from this, and [`super::cycles`] searches them
//! for a cycle.
//!
//! The result is exact, and time and memory are roughly linear in the size of the history.
//!
//! Only one anomaly is reported. An inconsistent list takes precedence over any cycle, because it makes the order of
//! appends unreliable.

mod anomaly;

use std::collections::{BTreeMap, HashMap};

pub use self::anomaly::{Anomaly, Class};
use super::{
    Counterexample, Status,
    cycles::{Dependency, Graph},
    formatting::counted,
};
use crate::history::{
    Name, OperationOutcome,
    transactions::{Element, Step, Transaction},
};

/// Checks whether a history of list-append transactions is strictly serializable.
#[must_use]
pub fn judge(history: &[Transaction]) -> Status {
    let mut lists = match lists(history) {
        Ok(lists) => lists,
        Err(reason) => return Status::Undecided(reason),
    };

    let checked = lists.values_mut().try_for_each(|list| list.find_order().and_then(|()| list.check_reads()));
    if let Some(anomaly) = checked.err().or_else(|| find_cycle(history, &lists)) {
        let reason = anomaly.summary();
        let anomaly = Some(Box::new(anomaly));
        return Status::Violated(Counterexample {
            reason,
            key: None,
            operations: Vec::new(),
            searched_count: history.len(),
            anomaly,
        });
    }

    match history.iter().filter(|transaction| transaction.outcome() == OperationOutcome::Ok).count() {
        0 => Status::Undecided("no transaction is known to have committed".into()),
        count => {
            Status::Held(format!("{} on {}", counted(count, "committed transaction"), counted(lists.len(), "key")))
        }
    }
}

/// All appends to and reads of one key. Transactions are identified by their index in the history.
struct List<'a> {
    history: &'a [Transaction],
    key: &'a Name,
    /// The appends to the key in history order, so that those of one transaction are adjacent.
    appends: Vec<Append<'a>>,
    /// The index in `appends` of each appended element.
    indexes: HashMap<&'a Element, usize>,
    reads: Vec<Read<'a>>,
    /// The order in which elements were appended to the list, according to the longest list that any transaction read.
    /// Each item is an index into `appends`.
    order: Vec<usize>,
}

struct Append<'a> {
    writer: usize,
    element: &'a Element,
    /// The element's position in the list, or `None` if it was never read.
    position: Option<usize>,
}

struct Read<'a> {
    reader: usize,
    elements: &'a [Element],
    /// The appends that the reading transaction made before this read, as a range of indexes into [`List::appends`].
    own: std::ops::Range<usize>,
}

type Lists<'a> = BTreeMap<&'a Name, List<'a>>;

fn lists(history: &[Transaction]) -> Result<Lists<'_>, String> {
    let mut lists = Lists::new();
    for (node, transaction) in history.iter().enumerate() {
        for step in &transaction.steps {
            let list = lists.entry(step.key()).or_insert_with(|| List::new(history, step.key()));
            match step {
                Step::Append(_, element) => list.add_append(node, element)?,
                Step::Read(_, elements) if transaction.outcome() == OperationOutcome::Ok => {
                    let own = list.appends.partition_point(|append| append.writer < node)..list.appends.len();
                    list.reads.push(Read { reader: node, elements, own });
                }
                Step::Read(..) => {}
            }
        }
    }
    Ok(lists)
}

impl<'a> List<'a> {
    fn new(history: &'a [Transaction], key: &'a Name) -> Self {
        Self { history, key, appends: Vec::new(), indexes: HashMap::new(), reads: Vec::new(), order: Vec::new() }
    }

    fn add_append(&mut self, writer: usize, element: &'a Element) -> Result<(), String> {
        // A client may reuse the elements of a failed transaction.
        let earlier = self.indexes.get(element).map(|&place| &self.history[self.appends[place].writer]);
        match earlier.filter(|earlier| earlier.outcome() != OperationOutcome::Fail) {
            None => {
                self.indexes.insert(element, self.appends.len());
                self.appends.push(Append { writer, element, position: None });
                Ok(())
            }
            Some(_) if self.history[writer].outcome() == OperationOutcome::Fail => Ok(()),
            Some(earlier) => Err(format!(
                "{} and {} both append {element} to key {}; give each append an element of its own",
                earlier.heading(),
                self.history[writer].heading(),
                self.key
            )),
        }
    }

    /// Derives the order of the appends from the longest read, and checks that all other reads are consistent with it.
    fn find_order(&mut self) -> Result<(), Anomaly> {
        let Some(longest) = self.reads.iter().max_by_key(|read| read.elements.len()) else { return Ok(()) };
        let reader = longest.reader;

        for (position, element) in longest.elements.iter().enumerate() {
            let Some(&place) = self.indexes.get(element) else {
                return Err(self.make_anomaly(
                    Class::Garbage,
                    reader,
                    None,
                    format!("{element}, which nobody appended"),
                ));
            };
            let writer = self.appends[place].writer;
            let id = self.history[writer].id;
            if self.history[writer].outcome() == OperationOutcome::Fail {
                return Err(self.make_anomaly(
                    Class::G1a,
                    reader,
                    Some(writer),
                    format!("{element}, though T{id} failed"),
                ));
            }
            if self.appends[place].position.replace(position).is_some() {
                return Err(self.make_anomaly(Class::Duplicate, reader, Some(writer), format!("{element} twice")));
            }
            if let Some(before) = self.appends[..place].last()
                && before.writer == writer
                && before.position.is_none()
            {
                let what = format!("{element} without {} before it, which T{id} appended first", before.element);
                return Err(self.make_anomaly(Class::IncompatibleOrder, reader, Some(writer), what));
            }
            self.order.push(place);
        }

        for read in &self.reads {
            if let Some((one, other)) = read.elements.iter().zip(longest.elements).find(|(one, other)| one != other) {
                let what = format!("{one} where T{} read {other}", self.history[reader].id);
                return Err(self.make_anomaly(Class::IncompatibleOrder, read.reader, Some(reader), what));
            }
        }
        Ok(())
    }

    /// Checks that each read consists of other transactions' complete appends, followed by the reading transaction's
    /// own earlier appends.
    fn check_reads(&self) -> Result<(), Anomaly> {
        for Read { reader, elements, own } in &self.reads {
            let seen = &self.order[..elements.len()];
            let (foreign, end) = seen.split_at(seen.len().saturating_sub(own.len()));
            if !end.iter().copied().eq(own.clone()) {
                let what = "a list that does not end with its own appends".to_owned();
                return Err(self.make_anomaly(Class::Internal, *reader, None, what));
            }

            let Some(&last) = foreign.last() else { continue };
            let Append { writer, element, .. } = self.appends[last];
            if writer == *reader {
                return Err(self.make_anomaly(
                    Class::Internal,
                    *reader,
                    None,
                    format!("{element} before appending it"),
                ));
            }
            if let Some(next) = self.appends.get(last + 1).filter(|next| next.writer == writer) {
                let what =
                    format!("{element} without {}, though T{} appended both", next.element, self.history[writer].id);
                return Err(self.make_anomaly(Class::G1b, *reader, Some(writer), what));
            }
        }
        Ok(())
    }

    fn make_anomaly(&self, class: Class, reader: usize, other: Option<usize>, what: String) -> Anomaly {
        let nodes = other.filter(|other| *other != reader).into_iter().chain([reader]);
        Anomaly {
            class,
            transactions: nodes.map(|node| self.history[node].clone()).collect(),
            cycle: Vec::new(),
            explanation: vec![format!("In key {}, T{} read {what}", self.key, self.history[reader].id)],
        }
    }

    /// Returns the transaction that appended each observed element, in list order.
    fn writers(&self) -> impl Iterator<Item = usize> {
        self.order.iter().map(|&place| self.appends[place].writer)
    }

    fn add_dependencies(&self, graph: &mut Graph, is_committed: &[bool]) {
        let writers: Vec<_> = self.writers().collect();
        for pair in writers.windows(2) {
            graph.add_edges(&pair[..1], &pair[1..], Dependency::WriteWrite);
        }

        let mut last_readers = Vec::new();
        for read in &self.reads {
            let (seen, missed) = writers.split_at(read.elements.len() - read.own.len());
            graph.add_edges(seen.last().copied().as_slice(), &[read.reader], Dependency::WriteRead);
            match missed.first() {
                Some(&next) => graph.add_edges(&[read.reader], &[next], Dependency::ReadWrite),
                None => last_readers.push(read.reader),
            }
        }

        let unread = self.appends.iter().filter(|append| append.position.is_none() && is_committed[append.writer]);
        let late_writers: Vec<_> = unread.map(|append| append.writer).collect();
        graph.add_edges(writers.last().copied().as_slice(), &late_writers, Dependency::WriteWrite);

        // Every reader of the full list precedes every writer of an unread element. An edge per pair would take
        // quadratic space, so the edges go through one junction node. A transaction that is in both sets must not reach
        // itself that way, and two such transactions form a cycle.
        let (both, only_readers): (Vec<_>, Vec<_>) =
            last_readers.into_iter().partition(|reader| late_writers.binary_search(reader).is_ok());
        let junction = graph.add_node(None);
        graph.add_edges(&only_readers, &[junction], Dependency::ReadWrite);
        graph.add_edges(&[junction], &late_writers, Dependency::WriteWrite);
        if let Some((&first, others)) = both.split_first() {
            graph.add_edges(&[first], &late_writers, Dependency::ReadWrite);
            graph.add_edges(others, &[first], Dependency::ReadWrite);
        }
    }

    /// Returns the position of `element` in the list, or `usize::MAX` if it was never read, so that it sorts after all
    /// others.
    fn position(&self, element: &Element) -> usize {
        self.appends[self.indexes[element]].position.unwrap_or(usize::MAX)
    }
}

fn find_cycle(history: &[Transaction], lists: &Lists<'_>) -> Option<Anomaly> {
    let mut is_committed: Vec<_> =
        history.iter().map(|transaction| transaction.outcome() == OperationOutcome::Ok).collect();
    for writer in lists.values().flat_map(List::writers) {
        is_committed[writer] = true;
    }

    let mut graph = Graph::default();
    for _ in history {
        graph.add_node(Some(String::new()));
    }
    // A transaction with an unknown outcome may commit long after its client gave up, so it has no end time.
    graph.add_real_time(history.iter().map(|transaction| {
        let committed = transaction.completed.filter(|(_, end)| *end == OperationOutcome::Ok);
        (transaction.invoked.event, committed.map(|(at, _)| at.event))
    }));
    for list in lists.values() {
        list.add_dependencies(&mut graph, &is_committed);
    }

    let (transactions, cycle): (Vec<_>, Vec<_>) =
        graph.weakest_cycle()?.into_iter().map(|(node, dependency)| (history[node].clone(), dependency)).unzip();
    let pairs = transactions.iter().zip(transactions.iter().cycle().skip(1));
    let explanation = pairs.zip(&cycle).map(|((from, to), dependency)| explain(from, to, *dependency, lists)).collect();
    Some(Anomaly { class: Class::of_cycle(&cycle), transactions, cycle, explanation })
}

/// Returns a sentence that explains why transaction `from` must precede `to`.
fn explain(from: &Transaction, to: &Transaction, dependency: Dependency, lists: &Lists<'_>) -> String {
    let [earlier, later] = [from.id, to.id];
    if dependency == Dependency::RealTime {
        return format!("T{earlier} ended before T{later} began");
    }

    let pairs = from.steps.iter().flat_map(|one| to.steps.iter().map(move |other| (one, other)));
    let reason = pairs.filter(|(one, other)| one.key() == other.key()).find_map(|pair| match (dependency, pair) {
        (Dependency::WriteWrite, (Step::Append(key, first), Step::Append(_, second))) => (lists[key].position(first)
            < lists[key].position(second))
        .then(|| format!("T{earlier} appended {first} to key {key} before T{later} appended {second}")),
        (Dependency::WriteRead, (Step::Append(key, element), Step::Read(_, list))) => {
            list.contains(element).then(|| format!("T{earlier} appended {element} to key {key}, and T{later} read it"))
        }
        (Dependency::ReadWrite, (Step::Read(key, list), Step::Append(_, element))) => (!list.contains(element))
            .then(|| format!("T{earlier} read key {key} without {element}, which T{later} appended")),
        _ => None,
    });
    reason.expect("each edge was made from two such steps")
}

#[cfg(test)]
mod tests;
