//! The service `KV`: reads and writes keys.

use std::time::Duration;

use bytes::Buf as _;
use futures_util::stream;
use http_body_util::BodyExt as _;
use prost::Message as _;
use tonic::{Code, Request, Response, Status};

use crate::limits::RANGE_PART_BYTES;
use crate::server::claims::Rank;
use crate::server::v3::complete_messages::HEAD_BYTES;
use crate::server::v3::range_body::RangeBody;
use crate::server::v3::{Identity, Responses, Service, errors};
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::kv_server::Kv;
use rpc::wire::v3::etcdserverpb::request_op::Request as Op;
use rpc::wire::v3::etcdserverpb::response_op::Response as OpResponse;
use store::auth::{Access, Auth, AuthError, Caller};
use store::keys_v3::{Change, ChangeResponse, RequestError, request, response};
use store::mvcc::{
    KeyRange, MvccError, Range, RangeChunk, RangeCursor, RangeEncoder, RangeResult, Snapshot,
};
use store::{Command, Outcome};

/// Timeout of the wait for free memory after a compaction, which also ends the wait for a client
/// that is gone. A million revisions take seconds, because the store applies batches between the
/// steps.
const SWEEP_TIMEOUT: Duration = Duration::from_mins(10);

#[tonic::async_trait]
impl Kv for Service {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let body = self.read_range(&request.into_inner()).await?.collect().await?;
        let mut encoded = body.to_bytes();
        encoded.advance(HEAD_BYTES);
        let response = pb::RangeResponse::decode(encoded);
        response.map(Response::new).map_err(|_| errors::unexpected_outcome())
    }

    type RangeStreamStream = Responses<pb::RangeStreamResponse>;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let request = request.into_inner();
        let range = request::range(&request).map_err(|refused| errors::of_store(&refused))?;
        self.permit_role(|rights, _| rights.range(&range.range, Access::Read))?;
        if !range.is_plain() {
            let text = "a streamed range is in the order of its keys, without filters; use Range";
            return Err(errors::corebox_error(Code::Unimplemented, text));
        }
        if !request.serializable {
            self.read_barrier().await?;
        }
        self.check_not_corrupt()?;
        let keys = self.permitted_snapshot(|auth, caller, _| {
            auth.permit(caller, &range.range, Access::Read)
        })?;
        let cursor = RangeCursor::new(keys, &range);
        let cursor = cursor.map_err(|error| errors::of_store(&error.into()))?;
        let (service, keys_only) = (self.clone(), request.keys_only);
        let responses = stream::unfold(Some(cursor), move |cursor| {
            let next = cursor.map(|cursor| service.next_message(cursor, keys_only));
            async move { next }
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let result = self.execute(Op::RequestPut(request.into_inner())).await?;
        let OpResponse::ResponsePut(response) = result else {
            return Err(errors::unexpected_outcome());
        };
        Ok(Response::new(response))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let result = self.execute(Op::RequestDeleteRange(request.into_inner())).await?;
        let OpResponse::ResponseDeleteRange(response) = result else {
            return Err(errors::unexpected_outcome());
        };
        Ok(Response::new(response))
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let result = self.execute(Op::RequestTxn(request.into_inner())).await?;
        let OpResponse::ResponseTxn(response) = result else {
            return Err(errors::unexpected_outcome());
        };
        Ok(Response::new(response))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let request = request.into_inner();
        let change = Change::Compact { revision: request.revision };
        let ChangeResponse::Done { revision } = self.change(change).await? else {
            return Err(errors::unexpected_outcome());
        };
        if request.physical {
            self.wait_for_sweep(request.revision).await?;
        }
        Ok(Response::new(pb::CompactionResponse { header: self.header(revision) }))
    }
}

/// Body of a response, or the error for one that exceeds gRPC's limit of 4 GiB.
type RangeBodyResult = Result<RangeBody, Status>;

/// Next message of a streamed range, and the cursor for the rest.
type NextMessage = (Result<pb::RangeStreamResponse, Status>, Option<RangeCursor>);

impl Service {
    /// Reads a range. Returns the encoded `RangeResponse`. Stored keys are already encoded, so they
    /// are copied instead of converted to messages, which could take megabytes.
    pub(super) async fn read_range(&self, request: &pb::RangeRequest) -> Result<RangeBody, Status> {
        let range = request::range(request).map_err(|refused| errors::of_store(&refused))?;
        self.permit_role(|rights, _| rights.range(&range.range, Access::Read))?;
        if !request.serializable {
            self.read_barrier().await?;
        }
        self.check_not_corrupt()?;
        let permit =
            |auth: &Auth, caller: Option<&Caller>| auth.permit(caller, &range.range, Access::Read);
        let keys = || self.permitted_snapshot(|auth, caller, _| permit(auth, caller));
        // A single key is read in place. Several keys are read from a snapshot, which blocks no
        // writer.
        let read = if matches!(range.range, KeyRange::One(_)) {
            self.member.read(|machine| {
                self.permit(&machine.auth, permit)?;
                Ok::<_, Status>(self.encode_range(machine.keys_v3.now(), &range))
            })?
        } else if range.is_plain_with_values() {
            self.stream_range(keys()?, &range)
        } else {
            self.encode_range(&keys()?, &range)
        };
        read.unwrap_or_else(|error| Err(errors::of_store(&error.into())))
    }

    /// Reads a range of a snapshot and encodes it.
    fn encode_range(
        &self,
        snapshot: &Snapshot,
        range: &Range<'_>,
    ) -> Result<RangeBodyResult, MvccError> {
        let read = snapshot.range(range)?;
        let counts = response::counted(read.count, read.more);
        let mut buffer =
            self.begin_response(snapshot.revision(), read.encoded_kvs_len() + counts.encoded_len());
        read.encode_kvs(&mut buffer);
        counts.encode_raw(&mut buffer);
        let length = buffer.len() - HEAD_BYTES;
        Ok(set_length(&mut buffer, length).map(|()| RangeBody::complete(buffer)))
    }

    /// Starts to read a range of a snapshot, which is encoded while it is sent.
    fn stream_range(
        &self,
        snapshot: Snapshot,
        range: &Range<'_>,
    ) -> Result<RangeBodyResult, MvccError> {
        let revision = snapshot.revision();
        let encoder = RangeEncoder::new(snapshot, range)?;
        let tail = response::counted(encoder.count(), encoder.more()).encode_to_vec();
        let mut head = self.begin_response(revision, 0);
        let length = head.len() - HEAD_BYTES + encoder.bytes_left() + tail.len();
        Ok(set_length(&mut head, length).map(|()| {
            let body = RangeBody::new(head, encoder, tail);
            self.readers.add(&body);
            body
        }))
    }

    /// Begins an encoded `RangeResponse` with an empty gRPC head and the response header. Reserves
    /// memory for `room` more bytes.
    fn begin_response(&self, revision: i64, room: usize) -> Vec<u8> {
        let header = pb::RangeResponse { header: self.header(revision), ..Default::default() };
        let mut buffer = Vec::with_capacity(HEAD_BYTES + header.encoded_len() + room);
        buffer.resize(HEAD_BYTES, 0);
        header.encode_raw(&mut buffer);
        buffer
    }

    /// Reads the next message of a streamed range. Only the last one has the header and the counts,
    /// so that a client can merge all messages into one response.
    fn next_message(&self, mut cursor: RangeCursor, keys_only: bool) -> NextMessage {
        let RangeChunk { kvs, is_last } = cursor.next_chunk(RANGE_PART_BYTES);
        let (count, more) = (cursor.count(), cursor.more());
        let result = RangeResult { kvs, count, more, keys_only };
        let mut response = response::range(cursor.revision(), &result);
        if is_last {
            response.header = self.full_header(response.header);
        } else {
            response = pb::RangeResponse { kvs: response.kvs, ..pb::RangeResponse::default() };
        }
        let response = pb::RangeStreamResponse { range_response: Some(response) };
        (Ok(response), (!is_last).then_some(cursor))
    }

    /// Proposes a change to the log and returns its result.
    pub(super) async fn change(&self, change: Change) -> Result<ChangeResponse, Status> {
        if self.holder.is_some() && matches!(change, Change::LeaseRevoke { .. }) {
            // This member may not know all keys of the lease yet.
            Box::pin(self.read_barrier()).await?;
        }
        self.permit_role(|rights, keys| rights.change(&change, keys))?;
        if matches!(change, Change::RaiseAlarm(_) | Change::ClearAlarm(_)) {
            Box::pin(self.permit_v2(Rank::Root)).await?;
        }
        self.admit(&change).await?;
        if matches!(self.identity, Identity::Nobody) {
            return self
                .propose(Command::V3(change))
                .await?
                .map_err(|error| errors::of_store(&error));
        }
        // Boxed, like the other rare steps, because each write moves its future.
        Box::pin(self.change_as_user(change)).await
    }

    async fn change_as_user(&self, change: Change) -> Result<ChangeResponse, Status> {
        let mut service = self.clone();
        loop {
            let command = Command::V3By(service.author()?, change.clone());
            match service.propose(command).await? {
                // Users or roles have changed since the call began.
                Err(RequestError::Auth(AuthError::OldRevision))
                    if let Some(renewed) = service.renewed() =>
                {
                    service = renewed;
                }
                outcome => return outcome.map_err(|error| errors::of_store(&error)),
            }
        }
    }

    async fn propose(
        &self,
        command: Command,
    ) -> Result<Result<ChangeResponse, RequestError>, Status> {
        let proposed = self.member.propose(vec![command], self.deadline).await;
        let mut outcomes = proposed.map_err(|error| errors::of_proposal(&error))?;
        match outcomes.pop() {
            Some(Outcome::V3(outcome)) => Ok(outcome),
            Some(
                Outcome::Event(_)
                | Outcome::Refused(_)
                | Outcome::Done
                | Outcome::Auth(_)
                | Outcome::AuthV2(_),
            )
            | None => Err(errors::unexpected_outcome()),
        }
    }

    /// Checks an operation and proposes it to the log, unless it is a transaction that only reads.
    pub(super) async fn execute(&self, request: Op) -> Result<OpResponse, Status> {
        if let Op::RequestTxn(txn) = &request
            && let Some(read) = self.read_txn(txn).await?
        {
            return Ok(OpResponse::ResponseTxn(read));
        }
        let op = pb::RequestOp { request: Some(request) };
        let checked = request::op(&op).and_then(|op| Ok(op.check(self.limits.txn_ops_max)?));
        checked.map_err(|refused| errors::of_store(&refused))?;
        if op.encoded_len() > self.limits.request_bytes_max {
            return Err(errors::request_too_large());
        }
        let changed = self.change(Change::Op(op)).await?;
        let ChangeResponse::Op(pb::ResponseOp { response: Some(mut response) }) = changed else {
            return Err(errors::unexpected_outcome());
        };
        let header = match &mut response {
            OpResponse::ResponseRange(response) => &mut response.header,
            OpResponse::ResponsePut(response) => &mut response.header,
            OpResponse::ResponseDeleteRange(response) => &mut response.header,
            OpResponse::ResponseTxn(response) => &mut response.header,
        };
        *header = self.full_header(*header);
        Ok(response)
    }

    /// Responds to a read-only transaction without the log. Returns `None` if the transaction could
    /// write.
    async fn read_txn(&self, request: &pb::TxnRequest) -> Result<Option<pb::TxnResponse>, Status> {
        let of_store = |refused| errors::of_store(&refused);
        {
            let txn = request::txn(request).map_err(of_store)?;
            if !txn.is_read_only() {
                return Ok(None);
            }
            let checked = store::mvcc::check_txn(&txn, self.limits.txn_ops_max);
            checked.map_err(|error| of_store(error.into()))?;
        }
        self.permit_role(|rights, _| rights.txn(request))?;
        if !is_serializable(request) {
            self.read_barrier().await?;
        }
        self.check_not_corrupt()?;
        let permit = |auth: &Auth, caller: Option<&Caller>, keys: &Snapshot| {
            auth.permit_txn(caller, request, keys)
        };
        let read = read_txn(&self.permitted_snapshot(permit)?, request).map_err(of_store)?;
        Ok(read.map(|mut response| {
            response.header = self.full_header(response.header);
            response
        }))
    }

    /// Completes a header that has only a revision.
    fn full_header(&self, header: Option<pb::ResponseHeader>) -> Option<pb::ResponseHeader> {
        self.header(header.map_or(0, |header| header.revision))
    }

    /// Waits until the memory of compacted revisions is free.
    async fn wait_for_sweep(&self, revision: i64) -> Result<(), Status> {
        let mut progress = self.member.progress();
        let swept = progress.wait_for(|progress| progress.swept >= revision);
        match tokio::time::timeout(SWEEP_TIMEOUT, swept).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(errors::stopped()),
            Err(_) => Err(errors::timed_out()),
        }
    }
}

/// Writes the length of a message into its gRPC head.
pub(super) fn set_length(buffer: &mut [u8], length: usize) -> Result<(), Status> {
    let length = u32::try_from(length);
    let length = length.map_err(|_| Status::out_of_range("the answer has over 4 GiB"))?;
    buffer[1..HEAD_BYTES].copy_from_slice(&length.to_be_bytes());
    Ok(())
}

fn read_txn(
    snapshot: &Snapshot,
    request: &pb::TxnRequest,
) -> Result<Option<pb::TxnResponse>, RequestError> {
    let txn = request::txn(request)?;
    Ok(snapshot.read_txn(&txn).transpose()?.map(response::txn))
}

/// Returns `true` if all reads of a transaction are serializable, so that any member can respond
/// alone.
fn is_serializable(txn: &pb::TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
        Some(Op::RequestRange(range)) => range.serializable,
        Some(Op::RequestTxn(txn)) => is_serializable(txn),
        Some(Op::RequestPut(_) | Op::RequestDeleteRange(_)) | None => false,
    })
}
