//! Mail by user and by recipient: Postfix and Dovecot, clients of both, and another Postfix that sends.

use anyhow::{Result, ensure};
use flocker_chaos::harness::netns::address;
use flocker_chaos::say;

use super::drains::{across, moved_under};
use super::{Ground, HOSTS, NAME, done, here};

const IMAGE: &str = "mail";

const MANIFEST: &str = "
services:
  one:
    image: mail:debian
    environment: {DOMAIN: one.test}
    expose: [143, 110, 25]
    volumes: ['one:/mail']
    x-flocker:
      routes: ['smtp://one.test', 'smtps://one.test', 'imap://one.test', 'imaps://one.test', 'pop3://one.test',
        'pop3s://one.test']
      certificate: tls
  two:
    image: mail:debian
    environment: {DOMAIN: two.test}
    expose: [143, 110, 25]
    volumes: ['two:/mail']
    x-flocker: {routes: ['smtp://two.test', 'imap://ben@two.test', 'pop3://two.test'], certificate: tls}
volumes:
  one: {x-flocker: {replicas: 1, remote-replicas: 0}}
  two: {x-flocker: {replicas: 1, remote-replicas: 0}}
";

/// Sends one message to users of both, as a program that sends by itself, then one as a user who has logged in.
const SEND: &str = "
import smtplib, ssl, sys
tls = ssl.create_default_context(cafile='/trusted.pem')
text = 'Subject: by a program\\r\\n\\r\\n..\\r\\n.\\r\\nend\\r\\n'
with smtplib.SMTP('mesh.test') as server:
    server.starttls(context=tls)
    put_off = server.sendmail('me@far.test', ['anna@one.test', 'ben@two.test', 'eve@far.test'], text)
    codes = {to: code for to, (code, _) in put_off.items()}
    assert codes == {'ben@two.test': 452, 'eve@far.test': 550}, put_off
    assert server.sendmail('me@far.test', ['ben@two.test'], text) == {}
    try:
        server.sendmail('me@far.test', ['nobody@two.test'], text)
    except smtplib.SMTPRecipientsRefused as refused:
        assert b'Access denied' in refused.recipients['nobody@two.test'][1], refused
with smtplib.SMTP_SSL('mesh.test', context=tls) as server:
    try:
        server.login('anna@one.test', 'wrong')
    except smtplib.SMTPAuthenticationError:
        server.login('anna@one.test', 'secret')
        server.sendmail('anna@one.test', ['anna@one.test'], 'Subject: by a user\\r\\n\\r\\n')
";

/// Waits until a mailbox has so many messages, by all protocols. Says who brought the first.
const READ: &str = "
import imaplib, poplib, ssl, sys, time
tls = ssl.create_default_context(cafile='/trusted.pem')
user, count = sys.argv[1], int(sys.argv[2])
imap = imaplib.IMAP4('mesh.test')
assert 'LOGINDISABLED' in imap.capabilities
imap.starttls(tls)
try:
    imap.login(user, 'wrong')
except imaplib.IMAP4.error:
    imap.login(user, 'secret')
for _ in range(300):
    found = int(imap.select()[1][0])
    if found >= count: break
    time.sleep(0.1)
assert found == count, found
print(imap.fetch('1', 'RFC822')[1][0][1].decode())
imap.logout()
pop = poplib.POP3('mesh.test')
pop.stls(tls)
pop.user(user)
pop.pass_('secret')
assert pop.stat()[0] == count, pop.stat()
pop.quit()
";

/// Has a Postfix of its own send a message to users of both, and waits until it has nothing left to send.
const RELAY: &str = "
serve >/tmp/log 2>&1 &
until [ -S /var/spool/postfix/public/pickup ]; do sleep 0.1; done
printf 'Subject: by a server\\n\\n.\\n' | sendmail -i -f me@far.test anna@one.test ben@two.test
for _ in $(seq 300); do
  postqueue -p | grep -q empty && [ $(grep -c status=sent /tmp/log) = 2 ] && exec cat /tmp/log
  sleep 0.1
done
cat /tmp/log
exit 1
";

/// Three sessions until the server says goodbye: one at rest, one that waits for news, and one that fetches a large mail again
/// and again, whose lines look like the ends of answers. Then that mail is read at the server's new place.
const STAY: &str = r"
import imaplib, socket, ssl
socket.setdefaulttimeout(240)
def session():
    imap = imaplib.IMAP4_SSL('mesh.test', ssl_context=ssl.create_default_context(cafile='/trusted.pem'))
    imap.login('carl@one.test', 'secret')
    imap.select()
    return imap
rests, idles, works = session(), session(), session()
mail = b'Subject: large\r\n\r\n' + b'a OK done\r\n' * 100000
works.append('INBOX', None, None, mail)
idles.send(b'a IDLE\r\n')
rests.create('begun')
while True:
    works.send(b'a FETCH 1 BODY.PEEK[]\r\n')
    line = works.readline()
    if line.startswith(b'* BYE flocker'): break
    assert works.read(len(mail)) == mail, line
    while not line.startswith(b'a OK'):
        line = works.readline()
        assert line, 'an answer was cut'
for imap in rests, idles:
    last = imap.file.readlines()[-1]
    assert last.startswith(b'* BYE flocker'), last
assert session().fetch('1', 'BODY.PEEK[]')[1][0][1] == mail
";

/// Dovecot moves while it is read; then back and there again, for which nothing is copied twice.
async fn moves(ground: &Ground<'_>) -> Result<()> {
    const NOISE: u64 = 32 << 20;
    let fleet = ground.fleet;
    let at_first = fleet.received()?;
    fleet.inside("one", &["sh", "-c", &format!("head -c {NOISE} /dev/urandom >/mail/noise")])?;
    let url = format!("imaps://{NAME}/");
    let list = ["curl", "-sS", "--cacert", "/trusted.pem", "--user", "carl@one.test:secret", &url];
    let have_begun = || Ok(ground.client(IMAGE, 0, &list)?.contains("begun"));
    let readers = || ground.client(IMAGE, 0, &["python3", "-c", STAY]);
    let (moved, _) = moved_under(ground, "one", have_begun, readers).await?;
    ensure!(moved.ended >= 3 && moved.cut == 0, "{moved:?}");
    let before = fleet.received()?;
    ensure!(before - at_first > NOISE, "what is copied is not counted");
    for _ in 0..2 {
        fleet.mesh.nodes()[0].client().move_service(&across(ground, "one").await?, |_| {}).await?;
    }
    let again = fleet.received()? - before;
    ensure!(again < NOISE / 2, "{again} bytes were sent for a move there and back");
    say(&format!("a move there and back of more than 32 MiB: {} KiB were sent", again >> 10));
    Ok(())
}

pub(crate) async fn check(ground: &Ground<'_>) -> Result<()> {
    ground.deploy(MANIFEST, &["one", "two"]).await?;
    for (through, round) in (0..HOSTS.len()).zip(1..) {
        ground.client(IMAGE, through, &["python3", "-c", SEND])?;
        let server = address(through).to_string();
        let swaks = ["--server", &server, "--from", "me@far.test", "--to", "anna@one.test"];
        here("swaks", "swaks", &[&swaks[..], &["--tls", "--pipeline"]].concat())?;
        let relay = format!("RELAY=[{}]", address(through));
        let run =
            ["run", "--rm", "--env", "DOMAIN=far.test", "--env", &relay, "--entrypoint", "sh"];
        let run = [&run[..], &["mail:debian", "-c", RELAY]].concat();
        let log = ground.fleet.machine(through)?.docker(&run)?;
        ensure!(log.contains("452 4.5.3 flocker"), "nothing was put off: {log}");
        for (user, count) in [("anna@one.test", 4 * round), ("ben@two.test", 2 * round)] {
            let count = count.to_string();
            let first = ground.client(IMAGE, through, &["python3", "-c", READ, user, &count])?;
            ensure!(first.contains("\n.\r\nend"), "it is not what was sent: {first}");
            // The server knows who brought it, wherever that was.
            let client = format!("(unknown [{}])", address(1));
            ensure!(first.contains(&client), "not from {client}: {first}");
        }
        for (scheme, options) in
            [("imaps", "--ssl"), ("imap", "--ssl-reqd"), ("pop3s", "--ssl"), ("pop3", "--ssl-reqd")]
        {
            let what = if scheme.starts_with("imap") { "INBOX;MAILINDEX=1" } else { "1" };
            let url = format!("{scheme}://{NAME}/{what}");
            let curl = ["curl", "-sS", options, "--cacert", "/trusted.pem", "--user"];
            let right = [&curl[..], &["anna@one.test:secret", &url]].concat();
            let mail = ground.client(IMAGE, through, &right)?;
            ensure!(mail.contains("Subject: by a program"), "{scheme}: {mail}");
            let wrong = [&curl[..], &["anna@one.test:wrong", &url]].concat();
            ground.refused(IMAGE, through, &wrong, "denied")?;
        }
    }
    moves(ground).await?;
    done("mail");
    Ok(())
}
