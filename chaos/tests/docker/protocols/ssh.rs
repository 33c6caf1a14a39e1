//! SSH by user, with OpenSSH on both sides: by password and by key, for commands, terminals, files and ports.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::{Ground, HOSTS, done};

/// What a client does, which is given its key. Each line has to succeed. It prints the keys that it saw.
const SCRIPT: &str = r#"set -ex
cd /tmp
printf '%s\n' "$1" >key
printf '#!/bin/sh\necho "open sesame"\n' >ask
chmod 600 key
chmod 700 ask
at=anna@mesh.test
known='-F none -o StrictHostKeyChecking=accept-new -o UserKnownHostsFile=/tmp/known'
with="$known -i /tmp/key -o PasswordAuthentication=no"
[ "$(SSH_ASKPASS=/tmp/ask SSH_ASKPASS_REQUIRE=force ssh $known $at id -un)" = anna ]
[ "$(ssh $with $at 'echo said; exit 7' || echo $?)" = "said
7" ]
ssh $with -tt $at tty </dev/null | grep /dev/pts/
if ssh $with carl@mesh.test true; then echo 'one who has no route is let in' >&2; exit 1; fi
scp $with /bin/busybox $at:copy
echo "get copy back" | sftp $with -b - $at
cmp back /bin/busybox
ssh $with -f -N -L 8022:127.0.0.1:22 -R 8023:127.0.0.1:8024 $at
ssh-keyscan -t ed25519 -p 8022 127.0.0.1 | grep ssh-ed25519 >&2
httpd -p 127.0.0.1:8024 -h /tmp
ssh $with $at 'wget -q -O - http://127.0.0.1:8023/back' | cmp - back
cat known
"#;

pub(crate) async fn check(ground: &Ground<'_>) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let key = |name: &str| -> Result<[String; 2]> {
        let file = folder.path().join(name);
        let mut make = Command::new("ssh-keygen");
        make.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(&file);
        ensure!(make.status().context("needs openssh-client")?.success(), "no key was made");
        let read = |path: &Path| std::fs::read_to_string(path).context("cannot read a key");
        Ok([read(&file)?, read(&file.with_extension("pub"))?.trim().to_owned()])
    };
    let ([mesh, nodes], [secret, anna]) = (key("mesh")?, key("anna")?);
    ground.secret("mesh-ssh", &mesh).await?;
    let manifest = format!(
        "
services:
  home:
    image: openssh:debian
    environment: {{KEYS: \"{nodes}\\n{anna}\"}}
    volumes: ['home:/home']
    x-flocker: {{routes: ['ssh://anna@'], ssh-key: mesh-ssh}}
volumes:
  home: {{x-flocker: {{replicas: 1, remote-replicas: 0}}}}
"
    );
    ground.deploy(&manifest, &["home"]).await?;
    let shown = nodes.split(' ').nth(1).context("a key")?;
    for through in 0..HOSTS.len() {
        let said = ground.client("openssh", through, &["sh", "-c", SCRIPT, "client", &secret])?;
        ensure!(said.contains(shown), "clients see another key: {said}");
    }
    done("SSH");
    Ok(())
}
