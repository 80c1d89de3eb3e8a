//! Converts v3 requests to operations of the engine, without copying keys or values.

use serde::{Deserialize, Serialize};

use crate::auth::AuthError;
use crate::mvcc::{
    Compare, CompareResult, CompareTarget, DeleteRange, KeyRange, MvccError, Op, Put, Range,
    SortOrder, SortTarget, Txn,
};
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::compare::TargetUnion;
use rpc::wire::v3::etcdserverpb::request_op::Request;

/// A request that cannot be carried out. It has changed nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RequestError {
    #[error("an operation of the transaction does nothing; leave it out")]
    NoOperation,
    #[error("the range is to be sorted in an unknown way")]
    UnknownSort,
    #[error("the transaction compares in an unknown way")]
    UnknownCompare,
    #[error(transparent)]
    Engine(#[from] MvccError),
    /// The request needs space, and the store exceeds its quota.
    #[error(
        "the store has outgrown its quota; delete keys, compact, and then take the alarm back with `etcdctl alarm disarm`"
    )]
    NoSpace,
    #[error("a member's store is not what the others have; replace that member")]
    Corrupt,
    /// The client may not do this.
    #[error(transparent)]
    Auth(#[from] AuthError),
}

/// Converts an operation.
pub fn op(op: &pb::RequestOp) -> Result<Op<'_>, RequestError> {
    Ok(match op.request.as_ref().ok_or(RequestError::NoOperation)? {
        Request::RequestRange(request) => Op::Range(unchecked(request)?),
        Request::RequestPut(request) => Op::Put(put(request)),
        Request::RequestDeleteRange(request) => Op::DeleteRange(delete(request)),
        Request::RequestTxn(request) => Op::Txn(txn(request)?),
    })
}

/// Converts and checks a range that is not part of a transaction.
pub fn range(request: &pb::RangeRequest) -> Result<Range<'_>, RequestError> {
    let range = unchecked(request)?;
    range.check()?;
    Ok(range)
}

/// Converts a range. One in a transaction is checked later, together with the other operations.
fn unchecked(request: &pb::RangeRequest) -> Result<Range<'_>, RequestError> {
    Ok(Range {
        range: KeyRange::from_wire(&request.key, &request.range_end),
        revision: request.revision,
        // A negative limit means no limit.
        limit: usize::try_from(request.limit).unwrap_or(0),
        order: order(request.sort_order)?,
        target: target(request.sort_target)?,
        keys_only: request.keys_only,
        count_only: request.count_only,
        min_mod_revision: request.min_mod_revision,
        max_mod_revision: request.max_mod_revision,
        min_create_revision: request.min_create_revision,
        max_create_revision: request.max_create_revision,
    })
}

fn order(order: i32) -> Result<SortOrder, RequestError> {
    use pb::range_request::SortOrder as Wire;
    Ok(match Wire::try_from(order).map_err(|_| RequestError::UnknownSort)? {
        Wire::None => SortOrder::None,
        Wire::Ascend => SortOrder::Ascend,
        Wire::Descend => SortOrder::Descend,
    })
}

fn target(target: i32) -> Result<SortTarget, RequestError> {
    use pb::range_request::SortTarget as Wire;
    Ok(match Wire::try_from(target).map_err(|_| RequestError::UnknownSort)? {
        Wire::Key => SortTarget::Key,
        Wire::Version => SortTarget::Version,
        Wire::Create => SortTarget::Create,
        Wire::Mod => SortTarget::Mod,
        Wire::Value => SortTarget::Value,
    })
}

fn put(request: &pb::PutRequest) -> Put<'_> {
    Put {
        key: &request.key,
        value: &request.value,
        lease: request.lease,
        prev_kv: request.prev_kv,
        ignore_value: request.ignore_value,
        ignore_lease: request.ignore_lease,
    }
}

fn delete(request: &pb::DeleteRangeRequest) -> DeleteRange<'_> {
    let range = KeyRange::from_wire(&request.key, &request.range_end);
    DeleteRange { range, prev_kv: request.prev_kv }
}

/// Converts a transaction.
pub fn txn(request: &pb::TxnRequest) -> Result<Txn<'_>, RequestError> {
    Ok(Txn {
        compare: request.compare.iter().map(compare).collect::<Result<_, _>>()?,
        success: request.success.iter().map(op).collect::<Result<_, _>>()?,
        failure: request.failure.iter().map(op).collect::<Result<_, _>>()?,
    })
}

fn compare(request: &pb::Compare) -> Result<Compare<'_>, RequestError> {
    use pb::compare::{CompareResult as WireResult, CompareTarget as WireTarget};
    let unknown = |_| RequestError::UnknownCompare;
    let result = match WireResult::try_from(request.result).map_err(unknown)? {
        WireResult::Equal => CompareResult::Equal,
        WireResult::Greater => CompareResult::Greater,
        WireResult::Less => CompareResult::Less,
        WireResult::NotEqual => CompareResult::NotEqual,
    };
    // A missing value, or one of another type, is compared as zero or empty.
    let with = request.target_union.as_ref();
    let target = match (WireTarget::try_from(request.target).map_err(unknown)?, with) {
        (WireTarget::Version, Some(TargetUnion::Version(with))) => CompareTarget::Version(*with),
        (WireTarget::Version, _) => CompareTarget::Version(0),
        (WireTarget::Create, Some(TargetUnion::CreateRevision(with))) => {
            CompareTarget::Create(*with)
        }
        (WireTarget::Create, _) => CompareTarget::Create(0),
        (WireTarget::Mod, Some(TargetUnion::ModRevision(with))) => CompareTarget::Mod(*with),
        (WireTarget::Mod, _) => CompareTarget::Mod(0),
        (WireTarget::Value, Some(TargetUnion::Value(with))) => CompareTarget::Value(with),
        (WireTarget::Value, _) => CompareTarget::Value(&[]),
        (WireTarget::Lease, Some(TargetUnion::Lease(with))) => CompareTarget::Lease(*with),
        (WireTarget::Lease, _) => CompareTarget::Lease(0),
    };
    let range = KeyRange::from_wire(&request.key, &request.range_end);
    Ok(Compare { range, target, result })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_invalid_operation_of_a_transaction_is_reported() {
        let put = pb::PutRequest {
            key: b"a".to_vec(),
            value: b"1".to_vec(),
            ignore_value: true,
            ..pb::PutRequest::default()
        };
        let requests =
            [Request::RequestPut(put), Request::RequestRange(pb::RangeRequest::default())];
        let failure = requests.map(|request| pb::RequestOp { request: Some(request) }).to_vec();
        let asked = pb::TxnRequest { failure, ..pb::TxnRequest::default() };
        let checked = crate::mvcc::check_txn(&txn(&asked).unwrap(), 128);
        assert_eq!(checked, Err(MvccError::ValueProvided));
        let lone = range(&pb::RangeRequest::default()).map(drop);
        assert_eq!(lone, Err(MvccError::KeyNotProvided.into()));
    }
}
