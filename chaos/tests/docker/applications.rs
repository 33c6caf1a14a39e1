//! Real web applications with their databases on three hosts. Each is deployed from an ordinary
//! Compose file and set up over HTTP. Both services move while clients publish posts with uploads, and
//! no request may fail or be added. Then the database's host is killed, and the survivors serve every post and upload.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker_base::{Clock as _, SystemClock};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::mesh::since;
use flocker_chaos::say;

use self::browser::Browser;
use self::redmine::Redmine;
use self::wordpress::WordPress;
use crate::project::{HOSTS, Project, fixture};

mod browser;
mod disaster;
mod redmine;
mod takeover;
mod wordpress;

/// The database's service in both files.
const DATABASE: &str = "db";
/// Between two posts of one client.
const THINK_TIME: Duration = Duration::from_millis(300);
/// How often an upload repeats the text of its post.
const UPLOAD_LINES: usize = 4096;

trait Application: Sized {
    /// Each image of `scripts/image`, and the name that the Compose file has for it.
    const IMAGES: [(&str, &str); 2];
    const SERVICE: &str;
    const PORT: u16;

    /// Does what an administrator does after the first start.
    async fn install(browser: &Browser) -> Result<Self>;

    /// Publishes a post with this text and file. Returns the URLs of its page and of the upload.
    async fn publish(&self, browser: &Browser, text: &str, file: &Path) -> Result<[String; 2]>;

    /// The method and target of a request from outside its container, if this line of its log has one.
    fn logged_request(line: &str) -> Option<String>;
}

struct Post {
    text: String,
    page: String,
    upload: String,
}

/// The file belongs to its authors, so it lies beside the checkout. `scripts/test` skips its tests without it.
fn wordpress_source() -> PathBuf {
    let files = std::env::var_os("FLOCKER_COMPOSE_FILES");
    let files = files.unwrap_or_else(|| "../shared/compose/real".into());
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(files).join("hub/wordpress");
    assert!(source.is_dir(), "no directory {}: set FLOCKER_COMPOSE_FILES", source.display());
    source
}

#[test]
fn wordpress_moves_and_fails_over() {
    run::<WordPress>(&wordpress_source());
}

#[test]
#[ignore = "run by scripts/test applications"]
fn redmine_moves_and_fails_over() {
    run::<Redmine>(&fixture("redmine"));
}

fn run<A: Application>(source: &Path) {
    let images = A::IMAGES.map(|(image, _)| image);
    fleet::run(&HOSTS, &images, async |fleet| scenario::<A>(fleet, source).await)
        .expect("it holds");
}

fn load_images<A: Application>(fleet: &Fleet) -> Result<()> {
    for (image, tag) in A::IMAGES {
        fleet.load(&[image])?;
        for host in 0..HOSTS.len() {
            fleet.machine(host)?.docker(&["tag", &format!("{image}:debian"), tag])?;
        }
    }
    Ok(())
}

async fn scenario<A: Application>(fleet: &mut Fleet, source: &Path) -> Result<()> {
    let began = SystemClock.boot();
    let done = |what: &str| say(&format!("{:>4} s: {what}", since(began) / 1000));
    load_images::<A>(fleet)?;
    done("loaded the images");
    let mut project = Project::copy_of(fleet, source).await?;
    project.flocker(&["deploy", "--wait"]).await?;
    done("deployed");

    let browser = Browser::new(A::PORT, fleet.mesh.folder());
    let application = A::install(&browser).await.context("cannot install")?;
    let mut posts = vec![publish(&application, &browser, "first-post".to_owned()).await?];
    done("installed");

    browser.take_sent();
    posts.extend(move_under_load(&project, &application, &browser).await?);
    compare_access_log::<A>(&project, browser.take_sent()).await?;
    done(&format!("moved both services, with {} posts and no failed request", posts.len()));

    project.replicate(DATABASE).await?;
    let victim = project.fail_over(fleet, DATABASE).await?;
    done("the database has failed over");
    let survivors = [1, 2].map(|step| browser.through((victim + step) % HOSTS.len()));
    posts.push(publish(&application, &survivors[0], "last-post".to_owned()).await?);
    for (post, survivor) in posts.iter().zip(survivors.iter().cycle()) {
        read(survivor, post).await.context("after the failover")?;
    }
    done("read every post and upload through the survivors");
    fleet.mesh.judge_logs()
}

/// Leaves the two services on different hosts. Returns what was published meanwhile.
async fn move_under_load<A: Application>(
    project: &Project,
    application: &A,
    browser: &Browser,
) -> Result<Vec<Post>> {
    let moving = Cell::new(true);
    let moves = async {
        let web = project.move_on(A::SERVICE).await?;
        let database = project.host_of(DATABASE).await?;
        let to = (0..HOSTS.len()).find(|host| ![web, database].contains(host));
        project.move_to(DATABASE, to.context("no host is left")?).await?;
        // A benchmark goes on, three moves a round, so that the database is on each host in turn.
        let rounds =
            std::env::var("FLOCKER_MOVE_ROUNDS").map_or(Ok(0), |it| it.parse::<usize>())?;
        for _ in 0..rounds * HOSTS.len() {
            project.move_on(DATABASE).await?;
        }
        moving.set(false);
        Ok(())
    };
    let client = async |name: &str, first_host: usize| {
        let mut posts = Vec::new();
        while moving.get() {
            let browser = browser.through((first_host + posts.len()) % HOSTS.len());
            let post = publish(application, &browser, format!("{name}-{}-", posts.len())).await?;
            read(&browser, &post).await?;
            posts.push(post);
            tokio::time::sleep(THINK_TIME).await;
        }
        anyhow::Ok(posts)
    };
    let outcome = tokio::try_join!(client("anna", 0), client("bert", 1), moves);
    let (mut posts, others, ()) = outcome.context("during the moves")?;
    posts.extend(others);
    Ok(posts)
}

/// The instance that a move has started has logged only requests that were sent, each once.
async fn compare_access_log<A: Application>(
    project: &Project,
    mut sent: Vec<String>,
) -> Result<()> {
    let log = project.logs(A::SERVICE).await?;
    let received: Vec<_> = log.lines().filter_map(A::logged_request).collect();
    ensure!(!received.is_empty(), "its log has no request: {log}");
    for request in received {
        let index = sent.iter().position(|own| *own == request);
        sent.swap_remove(index.with_context(|| format!("no client has sent {request}"))?);
    }
    Ok(())
}

fn upload_of(text: &str) -> String {
    format!("{text}\n").repeat(UPLOAD_LINES)
}

async fn publish(application: &impl Application, browser: &Browser, text: String) -> Result<Post> {
    let file = browser.save(&format!("{text}.txt"), &upload_of(&text))?;
    let urls = application.publish(browser, &text, &file).await;
    let [page, upload] = urls.with_context(|| format!("cannot publish {text}"))?;
    Ok(Post { text, page, upload })
}

async fn read(browser: &Browser, Post { text, page, upload }: &Post) -> Result<()> {
    ensure!(browser.request(page, &[]).await?.contains(text), "{page} lacks {text:?}");
    ensure!(browser.request(upload, &[]).await? == upload_of(text), "{upload} has changed");
    Ok(())
}
