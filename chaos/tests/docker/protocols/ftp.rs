//! FTP by user: with TLS from its beginning, from a command on, and without; files go over connections that either side
//! makes. One of 32 MiB arrives as it was sent.

use anyhow::{Result, ensure};

use super::{Ground, HOSTS, done};

const MANIFEST: &str = "
services:
  files:
    image: vsftpd:debian
    expose: [21]
    volumes: ['files:/files']
    x-flocker: {routes: ['ftp://anna@', 'ftps://anna@'], certificate: tls}
volumes:
  files: {x-flocker: {replicas: 1, remote-replicas: 0}}
";

/// Every way to have a data connection, and every protection. Where the client listens, Debian's curl (7.88) has no
/// TLS for data (<https://github.com/curl/curl/issues/10666>): lftp has.
const CURL: &str = r#"
set -e
curl() { command curl -sS --connect-timeout 30 --cacert /trusted.pem "$@"; }
there_and_back() {
  echo "$*" | curl "$@" -T - $url/note
  [ "$(curl "$@" $url/note)" = "$*" ] || { echo "not what was sent: $url $*"; exit 1; }
}
url=ftp://anna:secret@mesh.test
there_and_back
there_and_back --disable-epsv
there_and_back --ftp-port -
there_and_back --ftp-port - --disable-eprt
there_and_back --ssl-reqd
there_and_back --ssl-reqd --disable-epsv
url=ftps://anna:secret@mesh.test
there_and_back
"#;

const LFTP: &str = r#"
set -e
for force in yes no; do
  for passive in yes no; do
    echo "a file by lftp $force $passive" >/tmp/sent
    printf 'a file' >/tmp/got
    lftp -u anna,secret -e "set cmd:fail-exit yes; set net:max-retries 2; set ssl:ca-file /trusted.pem; \
      set ftp:ssl-force $force; set ftp:ssl-allow $force; set ftp:passive-mode $passive; \
      put /tmp/sent -o sent; get -c sent -o /tmp/got; ls; rm sent; bye" mesh.test
    [ "$(cat /tmp/got)" = "$(cat /tmp/sent)" ] || { echo "not what was sent: $force $passive"; exit 1; }
  done
done
"#;

/// There with TLS, back without.
const LARGE: &str = r#"
set -e
curl() { command curl -sS --connect-timeout 30 --cacert /trusted.pem "$@"; }
lines() { busybox seq 10000000 99999999 | busybox head -c 33554432; }
lines | curl --ssl-reqd -T - ftp://anna:secret@mesh.test/large
got=$(curl ftp://anna:secret@mesh.test/large | busybox sha256sum)
[ "$got" = "$(lines | busybox sha256sum)" ] || { echo "another hash"; exit 1; }
curl -Q 'DELE large' ftp://anna:secret@mesh.test/ >/dev/null
"#;

pub(crate) async fn check(ground: &Ground<'_>) -> Result<()> {
    ground.deploy(MANIFEST, &["files"]).await?;
    for through in 0..HOSTS.len() {
        for script in [CURL, LFTP, LARGE] {
            ground.client("vsftpd", through, &["sh", "-c", script])?;
        }
        let nobody = ["curl", "-sSv", "ftp://ben:secret@mesh.test/"];
        ground.refused("vsftpd", through, &nobody, "no route for user 'ben'")?;
    }
    let said = ground.client("vsftpd", 0, &["curl", "-sS", "ftp://anna:secret@mesh.test/"])?;
    ensure!(said.contains("note") && !said.contains("large"), "{said}");
    done("FTP");
    Ok(())
}
