//! Stores long values in files beside the engine.
//!
//! Engines move their data several times: sled rewrites a block for each change of a record in it, and later moves old
//! data. That is cheap for records of a hundred bytes, but it was most of the cost of a value of 1 KiB or 64 KiB. So a
//! user's value of 512 bytes or more is written once, to a [slot](slots) of a file. The engine contains a [stub] with
//! its position and checksum.
//!
//! Invariant: a slot is only written while no stub in the engine refers to it. A reader that finds a stub therefore
//! finds its value, unless slots were written in between. A counter shows that, and the reader starts again.
//!
//! Nothing is synced. After a kill the engine may be in an older state, with stubs whose slots have been overwritten.
//! Their keys were changed by later checkpoints. They get their values again from the checkpoint files, or the tree is
//! rebuilt, as it is after a loss of power that removed values. If it can't be determined which slots are in use,
//! because a loss of power removed the end of a file, the whole index is given up.
//!
//! Invariant: a value that does not match the checksum in its stub is never returned. It is an error, and the tree is
//! rebuilt.
//!
//! A file keeps its length until the next start, and its free slots are used again for values of similar length. Before
//! the first change after a start, one step of the checkpoint thread reads from all trees which slots are in use.

mod files;
mod slot_allocator;
mod slots;
mod stub;
#[cfg(test)]
mod tests;

use std::{
    fs,
    path::Path,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering, fence},
    },
};

use bytes::Bytes;
use kv_core::{
    disk::{Change, Span},
    state::record::SPACE_ENTRIES,
    types::ReplicaId,
};

use self::{
    files::Files,
    slot_allocator::SlotAllocator,
    stub::{Stub, is_long},
};
use super::{Call, Database, Problem};

/// An engine with its long values in slots.
pub(super) struct LongValues {
    engine: Box<dyn Database>,
    files: Files,
    /// `None` until the first change.
    allocator: Mutex<Option<SlotAllocator>>,
    /// Incremented before slots are written.
    writes: AtomicU64,
}

impl LongValues {
    /// Stores long values in this directory, which is created if it does not exist. Its content belongs to this engine.
    pub(super) fn open(engine: Box<dyn Database>, directory: &Path) -> Result<Self, Problem> {
        fs::create_dir_all(directory)?;
        let files = Files::new(directory);
        Ok(Self { engine, files, allocator: Mutex::new(None), writes: AtomicU64::new(0) })
    }

    /// Runs `work` with the allocator, which is read from the engine first if necessary.
    fn with_allocator<T>(&self, work: impl FnOnce(&mut SlotAllocator) -> Result<T, Problem>) -> Result<T, Problem> {
        // A panic costs the whole index, and with it everything behind this lock.
        let mut allocator = self.allocator.lock().unwrap_or_else(PoisonError::into_inner);
        work(match &mut *allocator {
            Some(allocator) => allocator,
            unread => unread.insert(self.read_allocator()?),
        })
    }

    fn read_allocator(&self) -> Result<SlotAllocator, Problem> {
        SlotAllocator::read(&self.files, |claim| {
            // Most stores have no long values, so their trees need not be read.
            if !self.engine.may_have_stubs()? {
                return Ok(());
            }
            self.engine.trees().into_iter().try_for_each(|tree| self.each_stub(tree, &mut |stub| claim(tree, stub)))
        })
    }

    /// Calls `call` with each stub of a tree.
    fn each_stub(&self, tree: ReplicaId, call: &mut dyn FnMut(Stub) -> Result<(), Problem>) -> Result<(), Problem> {
        let each = self.engine.each(tree, &mut |key, value| stub_of(key, value)?.map_or(Ok(()), &mut *call));
        each.map_err(|problem| match problem {
            // The affected tree does not matter: a slot is in use, and it is unknown which.
            Problem::Damaged(reason) => Problem::Failed(reason),
            other => other,
        })
    }

    /// Writes changes with ascending keys.
    fn write_ascending(
        &self,
        allocator: &mut SlotAllocator,
        tree: ReplicaId,
        changes: &[Change<'_>],
    ) -> Result<(), Problem> {
        let is_long = |(key, value): &Change<'_>| value.is_some_and(|value| goes_to_a_slot(key, value));
        let has_long = changes.iter().any(is_long);
        if !has_long && !allocator.has(tree) {
            return self.engine.write(tree, changes);
        }
        let keys: Vec<&[u8]> = changes.iter().map(|(key, _)| *key).collect();
        let mut free = Vec::new();
        for (key, old) in keys.iter().zip(self.engine.get_many(tree, &keys)?) {
            free.extend(old.map_or(Ok(None), |old| stub_of(key, &old))?);
        }
        if has_long && !allocator.is_noted {
            // Every stub is written after this note.
            self.engine.note_stubs()?;
            allocator.is_noted = true;
        }
        let (mut values, mut stubs) = (Vec::new(), Vec::with_capacity(changes.len()));
        for (key, value) in changes {
            let long = value.filter(|value| goes_to_a_slot(key, value));
            let stub = long.map_or(Ok(None), |value| allocator.take(tree, value))?;
            values.extend(stub.zip(long));
            stubs.push(stub.map(|stub| stub.encode()));
        }
        self.writes.fetch_add(1, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        self.files.write(&values)?;
        let stubs = changes.iter().zip(&stubs);
        let changes: Vec<Change<'_>> =
            stubs.map(|((key, value), stub)| (*key, stub.as_ref().map(|stub| &stub[..]).or(*value))).collect();
        self.engine.write(tree, &changes)?;
        allocator.give_back(tree, &free)
    }

    /// Removes the content of a tree with this call to the engine.
    fn drop_tree(
        &mut self,
        tree: ReplicaId,
        call: impl FnOnce(&mut dyn Database) -> Result<(), Problem>,
    ) -> Result<(), Problem> {
        self.before_drop(tree)?;
        call(&mut *self.engine)?;
        self.with_allocator(|allocator| match allocator.going.take() {
            Some((going, stubs)) if going == tree => allocator.give_back(tree, &stubs),
            _ => Ok(()),
        })
    }

    /// Reads the value of a stub.
    fn value(&self, stub: Stub) -> Result<Bytes, Problem> {
        let found = self.files.read(&[stub])?.pop();
        found.filter(|value| stub.is_of(value)).ok_or_else(not_as_written)
    }

    /// Replaces stubs by their values, each for the key at the same position.
    fn fill<'a>(&self, keys: impl Iterator<Item = &'a [u8]>, values: &mut [Bytes]) -> Result<(), Problem> {
        let (mut places, mut stubs) = (Vec::new(), Vec::new());
        for (place, (key, value)) in keys.zip(&*values).enumerate() {
            if let Some(stub) = stub_of(key, value)? {
                places.push(place);
                stubs.push(stub);
            }
        }
        for ((place, stub), value) in places.into_iter().zip(&stubs).zip(self.files.read(&stubs)?) {
            values[place] = Some(value).filter(|value| stub.is_of(value)).ok_or_else(not_as_written)?;
        }
        Ok(())
    }

    /// Reads something, and repeats it if slots were written meanwhile.
    fn steady<T>(&self, read: impl Fn() -> Result<T, Problem>) -> Result<T, Problem> {
        loop {
            let writes = self.writes.load(Ordering::SeqCst);
            let result = read();
            fence(Ordering::SeqCst);
            if self.writes.load(Ordering::SeqCst) == writes {
                return result;
            }
        }
    }
}

fn not_as_written() -> Problem {
    Problem::Damaged("a long value is not what was written".to_owned())
}

/// Whether the value of a key may be in a slot. Only users' values are: sessions are long too, and every tree has some,
/// so a tree without long user values has no extra cost.
fn may_be_long(key: &[u8]) -> bool {
    key.first() == Some(&SPACE_ENTRIES)
}

fn goes_to_a_slot(key: &[u8], value: &[u8]) -> bool {
    may_be_long(key) && is_long(value)
}

/// Decodes the stub in an engine's value; `None` if it is the value itself.
fn stub_of(key: &[u8], value: &[u8]) -> Result<Option<Stub>, Problem> {
    if may_be_long(key) { Stub::decode(value) } else { Ok(None) }
}

/// The length of the value that an engine's value is or stands for.
pub(super) fn real_bytes(key: &[u8], value: &[u8]) -> usize {
    stub_of(key, value).ok().flatten().map_or(value.len(), |stub| stub.bytes as usize)
}

impl Database for LongValues {
    fn trees(&self) -> Vec<ReplicaId> {
        self.engine.trees()
    }

    fn get(&self, tree: ReplicaId, key: &[u8]) -> Result<Option<Bytes>, Problem> {
        self.steady(|| {
            let Some(found) = self.engine.get(tree, key)? else { return Ok(None) };
            Ok(Some(match stub_of(key, &found)? {
                Some(stub) => self.value(stub)?,
                None => found,
            }))
        })
    }

    fn get_many(&self, tree: ReplicaId, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, Problem> {
        self.steady(|| {
            let mut found = self.engine.get_many(tree, keys)?;
            let there = keys.iter().zip(&found).filter(|(_, value)| value.is_some()).map(|(key, _)| *key);
            let mut values: Vec<Bytes> = found.iter().flatten().cloned().collect();
            self.fill(there, &mut values)?;
            found.iter_mut().flatten().zip(values).for_each(|(found, value)| *found = value);
            Ok(found)
        })
    }

    fn range(&self, tree: ReplicaId, from: &[u8], count_max: usize) -> Result<Vec<(Bytes, Bytes)>, Problem> {
        self.steady(|| {
            let (keys, mut values): (Vec<_>, Vec<_>) = self.engine.range(tree, from, count_max)?.into_iter().unzip();
            self.fill(keys.iter().map(|key: &Bytes| &key[..]), &mut values)?;
            Ok(keys.into_iter().zip(values).collect())
        })
    }

    fn scan(&self, tree: ReplicaId, span: &Span<'_>) -> Result<Vec<(Bytes, Bytes)>, Problem> {
        loop {
            let writes = self.writes.load(Ordering::SeqCst);
            let (keys, mut values): (Vec<_>, Vec<_>) = self.engine.scan(tree, span)?.into_iter().unzip();
            let filled = self.fill(keys.iter().map(|key: &Bytes| &key[..]), &mut values);
            fence(Ordering::SeqCst);
            // A page takes too long to wait for a time without writes. It is read again only if a slot has changed.
            if filled.is_ok() || self.writes.load(Ordering::SeqCst) == writes {
                return filled.map(|()| keys.into_iter().zip(values).collect());
            }
        }
    }

    fn each(&self, tree: ReplicaId, call: &mut Call<'_>) -> Result<(), Problem> {
        self.engine.each(tree, &mut |key, value| match stub_of(key, value)? {
            Some(stub) => call(key, &self.value(stub)?),
            None => call(key, value),
        })
    }

    fn write(&self, tree: ReplicaId, changes: &[Change<'_>]) -> Result<(), Problem> {
        if changes.is_empty() {
            return self.engine.write(tree, changes);
        }
        // The later change of a duplicate key counts.
        let runs = || changes.chunk_by(|(key, _), (next, _)| key < next);
        self.with_allocator(|allocator| {
            // A tree that was not removed after all may have changed.
            allocator.going = None;
            runs().try_for_each(|run| self.write_ascending(allocator, tree, run))
        })
    }

    fn before_drop(&self, tree: ReplicaId) -> Result<(), Problem> {
        self.with_allocator(|allocator| {
            let is_known = allocator.going.as_ref().is_some_and(|(going, _)| *going == tree);
            if !allocator.has(tree) || is_known {
                return Ok(());
            }
            let mut stubs = Vec::new();
            self.each_stub(tree, &mut |stub| {
                stubs.push(stub);
                Ok(())
            })?;
            allocator.going = Some((tree, stubs));
            Ok(())
        })
    }

    fn reset(&mut self, tree: ReplicaId) -> Result<(), Problem> {
        self.drop_tree(tree, |engine| engine.reset(tree))
    }

    fn remove(&mut self, tree: ReplicaId) -> Result<(), Problem> {
        self.drop_tree(tree, |engine| engine.remove(tree))
    }

    fn may_have_stubs(&self) -> Result<bool, Problem> {
        self.engine.may_have_stubs()
    }

    fn note_stubs(&self) -> Result<(), Problem> {
        self.engine.note_stubs()
    }

    fn release(&mut self) {
        self.files.close();
        self.engine.release();
    }
}
