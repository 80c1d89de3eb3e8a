//! Alarms: the checks before writes and reads, and the format on the wire.

use tonic::{Code, Status};

use crate::server::v3::{Service, errors};
use rpc::wire::v3::etcdserverpb as pb;
use store::keys_v3::{Alarm, Change, ChangeResponse, RaisedAlarm, RequestError, cost};

/// Returns the number of an alarm on the wire.
pub(super) fn to_wire(alarm: Alarm) -> i32 {
    match alarm {
        Alarm::NoSpace => pb::AlarmType::Nospace.into(),
        Alarm::Corrupt => pb::AlarmType::Corrupt.into(),
    }
}

/// Parses the number of an alarm. Returns `None` for 0.
pub(super) fn parse(number: i32) -> Result<Option<Alarm>, Status> {
    match pb::AlarmType::try_from(number) {
        Ok(pb::AlarmType::None) => Ok(None),
        Ok(pb::AlarmType::Nospace) => Ok(Some(Alarm::NoSpace)),
        Ok(pb::AlarmType::Corrupt) => Ok(Some(Alarm::Corrupt)),
        Err(_) => Err(errors::corebox_error(Code::InvalidArgument, "there is no such alarm")),
    }
}

/// Converts an alarm to its message.
pub(super) fn to_message(raised: RaisedAlarm) -> pb::AlarmMember {
    pb::AlarmMember { member_id: raised.member, alarm: to_wire(raised.alarm) }
}

/// Formats an alarm for the errors in a status, with the final space of etcd.
pub(super) fn error_text(raised: RaisedAlarm) -> String {
    format!("memberID:{} alarm:{} ", raised.member, name(raised.alarm))
}

/// Returns the displayed name of an alarm.
pub fn name(alarm: Alarm) -> &'static str {
    match alarm {
        Alarm::NoSpace => "NOSPACE",
        Alarm::Corrupt => "CORRUPT",
    }
}

impl Service {
    /// Returns the alarms that this member has applied.
    pub(super) fn alarms(&self) -> Vec<RaisedAlarm> {
        self.member.read(|machine| machine.keys_v3.alarms().iter().collect())
    }

    /// Raises or clears an alarm. Returns the changed alarms.
    pub(super) async fn change_alarm(&self, change: Change) -> Result<Vec<RaisedAlarm>, Status> {
        match self.change(change).await? {
            ChangeResponse::Alarms(alarms) => Ok(alarms),
            ChangeResponse::Op(_) | ChangeResponse::Done { .. } => {
                Err(errors::unexpected_outcome())
            }
        }
    }

    /// Refuses a write that exceeds the quota, and raises the alarm on all members. Concurrent
    /// writes can pass this check together. The store checks the quota again when it applies them.
    pub(super) async fn admit(&self, change: &Change) -> Result<(), Status> {
        let cost = cost::of(change);
        let space = self.member.quota();
        if cost == 0 || space.has_room(cost) {
            return Ok(());
        }
        if let Err(error) = Box::pin(space.raise(self.deadline)).await {
            tracing::debug!(%error, "cannot raise the alarm NOSPACE");
        }
        Err(errors::of_store(&RequestError::NoSpace))
    }

    /// Refuses reads while the alarm `CORRUPT` shows that the members' data differ.
    pub(super) fn check_not_corrupt(&self) -> Result<(), Status> {
        let differ = self.member.read(|machine| machine.keys_v3.alarms().any(Alarm::Corrupt));
        if differ { Err(errors::of_store(&RequestError::Corrupt)) } else { Ok(()) }
    }
}
