//! The fields of a service's progress. Each stage has its own, because different nodes may write them.

use flocker_base::ServiceId;

use super::{Fields, Typed, Unreadable, get_json, get_or, put, put_json};
use crate::map::key::{Kind, RecordKey};
use crate::model::ServiceProgress;

impl Typed for ServiceProgress {
    const KIND: Kind = Kind::PROGRESS;
    key_by_uuid!(ServiceId);

    fn id(&self) -> ServiceId {
        self.service
    }

    fn fields(&self) -> Fields {
        let mut fields = Fields::new();
        put(&mut fields, 2, &self.started);
        put(&mut fields, 3, &self.healthy);
        put(&mut fields, 4, &self.exited);
        put(&mut fields, 5, &self.listens);
        put(&mut fields, 6, &self.node);
        put_json(&mut fields, 7, &self.fallback);
        put_json(&mut fields, 8, &self.policy);
        put_json(&mut fields, 9, &self.update);
        put_json(&mut fields, 10, &self.outcome);
        put_json(&mut fields, 11, &self.history);
        put_json(&mut fields, 12, &self.rules);
        put_json(&mut fields, 13, &self.moved);
        fields
    }

    fn read(service: ServiceId, fields: &Fields) -> Result<Self, Unreadable> {
        Ok(Self {
            service,
            started: get_or(fields, 2, None)?,
            healthy: get_or(fields, 3, None)?,
            exited: get_or(fields, 4, None)?,
            node: get_or(fields, 6, None)?,
            fallback: get_json(fields, 7)?,
            policy: get_json(fields, 8)?,
            update: get_json(fields, 9)?,
            outcome: get_json(fields, 10)?,
            history: get_json(fields, 11)?,
            rules: get_json(fields, 12)?,
            moved: get_json(fields, 13)?,
            listens: get_or(fields, 5, None)?,
        })
    }
}
