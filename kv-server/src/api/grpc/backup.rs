//! The `Backup` gRPC service. It passes each request to a local replica. The client coordinates the backup or restore.

use std::sync::Arc;

use futures_util::future::join_all;
use kv_core::{
    backup::{BackupAnswer, BackupNotes, BackupRequest, CutId, NotesUpdate, Restore},
    error::Error,
    io::{Answer as CoreAnswer, Operation, Request as CoreRequest},
    types::{META_SHARD, RequestId, Revision, ShardId, UserId},
};
use kv_proto::{
    convert::{
        arc_to_wire, backup_result_to_wire, backup_step_from_wire, notes_to_wire, restore_from_wire,
        transaction_from_wire, unexpected_answer,
    },
    limits::{BACKUP_READS_MAX, DEADLINE_DEFAULT},
    v1::{self, BackupStepKind},
};
use tonic::Request;

use super::{Answer, kv::with_metrics};
use crate::{
    access::{Admission, Caller},
    admin::user_store,
    convert::answer_to_wire,
    shared::Shared,
    support::clock,
};

/// Implements the `Backup` gRPC service.
pub(super) struct BackupService {
    pub(super) shared: Arc<Shared>,
}

/// Handlers for the `Backup` gRPC service.
impl BackupService {
    pub(super) async fn run_steps(
        self: Arc<Self>,
        request: Request<v1::RunStepsRequest>,
    ) -> Answer<v1::RunStepsResponse> {
        let caller = Caller::of(request.extensions());
        let v1::RunStepsRequest { cut, steps } = request.into_inner();
        let count = |kind| steps.iter().filter(|step| step.kind() == kind).count();
        with_metrics(&self.shared, async {
            if count(BackupStepKind::Read) > BACKUP_READS_MAX {
                return Err(Error::invalid(format!("a call can read at most {BACKUP_READS_MAX} pieces")));
            }
            if count(BackupStepKind::Offer) > 0 {
                let security = &self.shared.security;
                security.audit.begin(caller.audit_line(security, "take a backup")).end(None);
            }
            let service = &*self;
            let results = steps.iter().map(|step| async move {
                service.ask(ShardId(step.shard), BackupRequest::Step(CutId(cut), backup_step_from_wire(step)?)).await
            });
            Ok(v1::RunStepsResponse {
                results: join_all(results).await.into_iter().map(backup_result_to_wire).collect(),
                served_requests: Some(self.shared.metrics.requests.served()),
            })
        })
        .await
    }

    pub(super) async fn note_backup(
        self: Arc<Self>,
        request: Request<v1::NoteBackupRequest>,
    ) -> Answer<v1::NoteResponse> {
        let backup_seconds = self.shared.faults.time_of_day().as_secs().saturating_sub(request.get_ref().age_seconds);
        let notes = BackupNotes { backup_seconds, ..BackupNotes::default() };
        with_metrics(&self.shared, self.record_note(META_SHARD, NotesUpdate { notes, ..NotesUpdate::default() })).await
    }

    pub(super) async fn note_restore(
        self: Arc<Self>,
        request: Request<v1::NoteRestoreRequest>,
    ) -> Answer<v1::NoteResponse> {
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        let shard = ShardId(request.shard);
        let restore = restore_from_wire(request.restore);
        let note = NotesUpdate { notes: BackupNotes { backup_seconds: 0, restore }, floor: Revision(request.floor) };

        let verb = match restore.progress {
            _ if shard != META_SHARD || restore.number == 0 => None,
            Restore::CHECKING => Some("begin"),
            Restore::CANCELLED => Some("cancel"),
            Restore::ENDED => Some("end"),
            _ => None,
        };
        let what = verb.map(|verb| format!("{verb} the restore of backup {:016x}", restore.backup));

        with_metrics(&self.shared, async {
            let operation = Operation::Backup(Box::new(BackupRequest::Note(note)));
            Admission::new(&self.shared.security, &caller).check(&operation)?;
            let mut response = v1::NoteResponse::default();
            let noted = async { self.record_note(shard, note).await.map(|noted| response = noted) };
            user_store::run_audited(&self.shared, &caller, what.as_deref(), noted).await?;
            Ok(response)
        })
        .await
    }

    pub(super) async fn put_restored(
        self: Arc<Self>,
        request: Request<v1::PutRestoredRequest>,
    ) -> Answer<v1::PutRestoredResponse> {
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        with_metrics(&self.shared, async {
            let puts = transaction_from_wire(v1::TransactRequest { mutations: request.puts, ..Default::default() })?;
            let mut operation = Operation::Backup(Box::new(BackupRequest::Put(request.restore, puts)));
            let charge = Admission::new(&self.shared.security, &caller).admit(&mut operation, UserId::NOBODY)?;
            let result = self.call(ShardId(request.shard), operation).await.and_then(answer_to_wire);
            charge.into_iter().for_each(|charge| charge.settle(&result));
            result.map(|_| v1::PutRestoredResponse {})
        })
        .await
    }
}

impl BackupService {
    async fn record_note(&self, shard: ShardId, note: NotesUpdate) -> Result<v1::NoteResponse, Error> {
        let BackupAnswer::Noted(noted) = self.ask(shard, BackupRequest::Note(note)).await? else {
            return Err(unexpected_answer());
        };
        Ok(v1::NoteResponse { arc: noted.arc.map(arc_to_wire), notes: Some(notes_to_wire(noted.notes)) })
    }

    async fn ask(&self, shard: ShardId, request: BackupRequest) -> Result<BackupAnswer, Error> {
        match self.call(shard, Operation::Backup(Box::new(request))).await? {
            CoreAnswer::Backup(answer) => Ok(*answer),
            _ => Err(unexpected_answer()),
        }
    }

    async fn call(&self, shard: ShardId, operation: Operation) -> Result<CoreAnswer, Error> {
        let deadline = clock::now().plus_micros(DEADLINE_DEFAULT.as_micros() as u64);
        self.shared.inbox.call(CoreRequest { id: RequestId(0), shard, epoch: None, deadline, operation }).await
    }
}
