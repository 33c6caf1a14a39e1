//! The owner and mode of a service's secrets.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};

use super::{load_with, service};

const FILE: &str = "\
services:
  db:
    image: db
    secrets:
      - key
      - {source: key, target: with-mode, mode: 0440}
      - {source: key, target: with-owner, uid: '5', gid: '6'}
      - stored
      - variable
  process: {command: serve, secrets: [key]}
secrets:
  key: {file: key.pem}
  stored: {external: true}
  variable: {environment: TOKEN}
";

#[test]
fn a_secret_from_a_file_has_its_owner_and_mode() {
    for (on_disk, mode) in [(0o600, 0o600), (0o644, 0o644), (0o4750, 0o750)] {
        let files = [("compose.yaml", FILE), ("key.pem", "key"), (".env", "TOKEN=token")];
        let (mut uid, mut gid) = (None, None);
        let loaded = load_with(&files, |options| {
            let key = options.directory.join("key.pem");
            if key.metadata().expect("exists").uid() == 0 {
                chown(&key, Some(999), Some(998)).expect("root may");
            }
            std::fs::set_permissions(&key, Permissions::from_mode(on_disk)).expect("sets");
            let found = key.metadata().expect("exists");
            uid = Some(found.uid());
            gid = Some(found.gid());
        });
        let (project, ..) = loaded.expect("loads");
        let uses = |name: &str| {
            let secrets = &service(&project, name).secrets;
            Vec::from_iter(secrets.iter().map(|used| (used.uid, used.gid, used.mode)))
        };
        let default = (None, None, 0o444);
        assert_eq!(
            uses("db"),
            [(uid, gid, mode), (uid, gid, 0o440), (Some(5), Some(6), mode), default, default]
        );
        assert_eq!(uses("process"), [(None, None, mode)]);
    }
}
