//! Checks whether a client may do what it asks for.

use crate::auth::{Access, Auth, AuthError, Author, Caller, Granted};
use crate::keys_v3::Change;
use crate::mvcc::{KeyRange, Snapshot};
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::request_op::Request;

impl Auth {
    /// Refuses a caller that proved its identity before the last change of users or roles.
    pub(super) fn check_revision(&self, caller: &Caller) -> Result<(), AuthError> {
        if caller.revision < self.revision() { Err(AuthError::OldRevision) } else { Ok(()) }
    }

    fn granted(&self, caller: Option<&Caller>) -> Result<&Granted, AuthError> {
        let caller = caller.ok_or(AuthError::NoUser)?;
        self.check_revision(caller)?;
        self.granted.get(&caller.user).ok_or(AuthError::PermissionDenied)
    }

    /// Checks that the caller is a user.
    pub fn permit_user(&self, caller: Option<&Caller>) -> Result<(), AuthError> {
        if self.is_enabled() { self.granted(caller).map(drop) } else { Ok(()) }
    }

    /// Checks access to a range of keys.
    pub fn permit(
        &self,
        caller: Option<&Caller>,
        range: &KeyRange<&[u8]>,
        access: Access,
    ) -> Result<(), AuthError> {
        if !self.is_enabled() {
            return Ok(());
        }
        let allowed = match (self.granted(caller)?, access) {
            (Granted::Everything, _) => true,
            (Granted::Ranges { read, .. }, Access::Read) => read.cover(range),
            (Granted::Ranges { write, .. }, Access::Write) => write.cover(range),
            (Granted::Ranges { read, write }, Access::ReadWrite) => {
                read.cover(range) && write.cover(range)
            }
        };
        if allowed { Ok(()) } else { Err(AuthError::PermissionDenied) }
    }

    /// Checks that the caller may manage the cluster: it needs the role `root`.
    pub fn permit_root(&self, caller: Option<&Caller>) -> Result<(), AuthError> {
        if !self.is_enabled() {
            return Ok(());
        }
        match self.granted(caller)? {
            Granted::Everything => Ok(()),
            Granted::Ranges { .. } => Err(AuthError::PermissionDenied),
        }
    }

    pub(super) fn permit_management(&self, author: &Author) -> Result<(), AuthError> {
        match author {
            Author::Cluster => Ok(()),
            Author::Client(caller) => self.permit_root(caller.as_ref()),
        }
    }

    /// Checks a change of the v3 keys at its place in the log.
    pub fn permit_change(
        &self,
        author: &Author,
        change: &Change,
        keys: &Snapshot,
    ) -> Result<(), AuthError> {
        let Author::Client(caller) = author else { return Ok(()) };
        if !self.is_enabled() {
            return Ok(());
        }
        let caller = caller.as_ref();
        match change {
            Change::Op(op) => self.permit_op(caller, op, keys),
            Change::LeaseRevoke { id } => self.permit_lease(caller, *id, keys, Access::Write),
            Change::LeaseGrant { .. } => self.granted(caller).map(drop),
            Change::Compact { .. }
            | Change::LeaseCheckpoint(_)
            | Change::RaiseAlarm(_)
            | Change::ClearAlarm(_) => self.permit_root(caller),
        }
    }

    /// Checks access to all keys of a lease.
    pub fn permit_lease(
        &self,
        caller: Option<&Caller>,
        id: i64,
        keys: &Snapshot,
        access: Access,
    ) -> Result<(), AuthError> {
        if !self.is_enabled() || matches!(self.granted(caller)?, Granted::Everything) {
            return Ok(());
        }
        keys.lease_keys(id).try_for_each(|key| self.permit(caller, &KeyRange::One(key), access))
    }

    /// Checks an operation, with all branches of a transaction.
    pub fn permit_op(
        &self,
        caller: Option<&Caller>,
        op: &pb::RequestOp,
        keys: &Snapshot,
    ) -> Result<(), AuthError> {
        let permit = |key: &[u8], end: &[u8], access| {
            self.permit(caller, &KeyRange::from_wire(key, end), access)
        };
        match &op.request {
            None => Ok(()),
            Some(Request::RequestRange(range)) => {
                permit(&range.key, &range.range_end, Access::Read)
            }
            Some(Request::RequestPut(put)) => {
                permit(&put.key, b"", Access::Write)?;
                if put.lease != 0 {
                    self.permit_lease(caller, put.lease, keys, Access::Write)?;
                }
                if put.prev_kv { permit(&put.key, b"", Access::Read) } else { Ok(()) }
            }
            Some(Request::RequestDeleteRange(delete)) => {
                permit(&delete.key, &delete.range_end, Access::Write)?;
                if delete.prev_kv {
                    return permit(&delete.key, &delete.range_end, Access::Read);
                }
                Ok(())
            }
            Some(Request::RequestTxn(txn)) => self.permit_txn(caller, txn, keys),
        }
    }

    /// Checks all compares and both branches of a transaction.
    pub fn permit_txn(
        &self,
        caller: Option<&Caller>,
        txn: &pb::TxnRequest,
        keys: &Snapshot,
    ) -> Result<(), AuthError> {
        for compare in &txn.compare {
            let range = KeyRange::from_wire(&compare.key, &compare.range_end);
            self.permit(caller, &range, Access::Read)?;
        }
        let mut ops = txn.success.iter().chain(&txn.failure);
        ops.try_for_each(|op| self.permit_op(caller, op, keys))
    }
}
