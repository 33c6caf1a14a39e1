//! The fields of a project's record.

use flocker_base::Name;

use super::{Fields, Typed, Unreadable, get_json, put_json};
use crate::map::key::{Kind, RecordKey};
use crate::model::ProjectSpec;

impl Typed for ProjectSpec {
    const KIND: Kind = Kind::PROJECT;
    type Id = Name;

    fn id(&self) -> Name {
        self.name.clone()
    }

    fn key_of(id: &Name) -> RecordKey {
        RecordKey::new(Self::KIND, id.as_str().as_bytes())
    }

    fn id_of(key: &RecordKey) -> Option<Name> {
        Name::new(std::str::from_utf8(key.id()).ok()?).ok()
    }

    fn fields(&self) -> Fields {
        let mut fields = Fields::new();
        put_json(&mut fields, 2, &self.services);
        put_json(&mut fields, 10, &self.endpoints);
        put_json(&mut fields, 3, &self.volumes);
        put_json(&mut fields, 4, &self.secrets);
        put_json(&mut fields, 12, &self.volume_details);
        put_json(&mut fields, 11, &self.image_volumes);
        put_json(&mut fields, 13, &self.cloned_from);
        fields
    }

    fn read(name: Name, fields: &Fields) -> Result<Self, Unreadable> {
        Ok(Self {
            name,
            services: get_json(fields, 2)?,
            endpoints: get_json(fields, 10)?,
            volumes: get_json(fields, 3)?,
            volume_details: get_json(fields, 12)?,
            image_volumes: get_json(fields, 11)?,
            secrets: get_json(fields, 4)?,
            cloned_from: get_json(fields, 13)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_table_has_a_field_of_its_own() {
        let project: ProjectSpec = serde_json::from_value(serde_json::json!({
            "name": "shop",
            "services": {"db": "shop-db"},
            "endpoints": {"db": {"name": "DB"}},
            "volumes": {"data": "shop-data"},
            "volume_details": {"data": {"is_member": true}},
            "image_volumes": {"db": ["/data"]},
            "secrets": {"key": "shop-key"},
            "cloned_from": "store",
        }))
        .expect("a project");
        assert_eq!(ProjectSpec::read(project.name.clone(), &project.fields()), Ok(project));
    }
}
