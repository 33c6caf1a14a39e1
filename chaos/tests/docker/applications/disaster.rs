//! WordPress and a project with a secret and a built image are backed up to S3 under load. All hosts
//! are destroyed, and new ones with other storage get everything back from the bucket and the key.

use tokio::process::Command;

use super::*;
use crate::bucket::{Bucket, LOCATION, SECRET, status_of};
use crate::project::output;

const FILL: &str = "cd /books; mkdir sub; head -c 3000000 /dev/urandom >sub/big; ln sub/big same; ln -s sub link; \
     mkfifo pipe; mknod device c 1 3; touch -- -empty; chown -R 70:71 .; chmod 710 .";
const DESCRIBE: &str = "stat -c '%u:%g %a' . sub; stat -c '%n %u:%g %a %h %Y %t,%T' ./-empty same link pipe device; md5sum sub/big";

#[test]
fn wordpress_comes_back_from_a_bucket() {
    let images = ["wordpress", "mariadb-auth", "busybox"];
    fleet::run(&HOSTS, &images, async |fleet| Box::pin(disaster(fleet)).await).expect("it holds");
}

async fn disaster(fleet: &mut Fleet) -> Result<()> {
    let bucket = Bucket::start().await?;
    load_images::<WordPress>(fleet)?;
    fleet.load(&["busybox"])?;
    let blog = Project::copy_of(fleet, &wordpress_source()).await?;
    let ledger = Project::copy_of(fleet, &fixture("ledger")).await?.on(1);
    blog.write("compose.override.yaml", "x-flocker: {placement: spread}\n")?;
    blog.deploy().await?;
    ledger.deploy().await?;
    let books = ledger.exec("ledger", &format!("{FILL}; {DESCRIBE}")).await?;

    let refused = format!(
        "{:#}",
        bucket.enable(&blog, "wrong").await.err().context("wrong credentials are accepted")?
    );
    say(&refused);
    ensure!(blog.flocker(&["backup", "status"]).await?.starts_with("no backups"));
    let key = bucket.enable(&blog, SECRET).await?;
    let posts =
        back_up_under_load(&blog, &Browser::new(WordPress::PORT, fleet.mesh.folder())).await?;
    let repository = status_of(&ledger, "books").await?.repository;
    ledger.move_on("ledger").await?;
    ledger.flocker(&["backup", "create", "books"]).await?;
    let listed: serde_json::Value = serde_json::from_str(
        &bucket.restic(&repository, &["snapshots", "--json", "latest"]).await?,
    )?;
    ensure!(
        listed[0]["summary"]["data_blobs"] == 0,
        "data was uploaded again after a move: {listed}"
    );
    let mut shown =
        blog.flocker(&["events"]).await? + &blog.flocker(&["backup", "status", "--json"]).await?;
    for node in fleet.mesh.nodes() {
        shown += &std::fs::read_to_string(node.log().path())?;
    }
    ensure!(!shown.contains(&key) && !shown.contains(SECRET), "a secret is shown");

    fleet.replace("dir").await?;
    recover(fleet, &bucket, &posts, (&repository, &books)).await
}

async fn recover(
    fleet: &Fleet,
    bucket: &Bucket,
    posts: &[Post],
    (repository, books): (&str, &str),
) -> Result<()> {
    let ledger = Project::copy_of(fleet, &fixture("ledger")).await?.on(2);
    let (key, login) = (bucket.path("key"), bucket.path("login"));
    say(&ledger
        .flocker(&[
            "backup",
            "restore",
            "--all",
            "--from",
            LOCATION,
            "--key-file",
            &key,
            "--credentials",
            &login,
        ])
        .await?);
    let browser = Browser::new(WordPress::PORT, fleet.mesh.folder());
    for (number, post) in posts.iter().enumerate() {
        read(&browser.through(number % HOSTS.len()), post).await?;
    }
    ledger.expect("ledger", &format!("cd /books; {DESCRIBE}"), books).await?;
    ledger
        .expect("ledger", "cat /run/secrets/word /site/motto.txt", "only-for-tests\ncount twice\n")
        .await?;
    let page = browser.request(&browser.url("/"), &["--header", "Host: ledger.test"]).await?;
    ensure!(page == "built\n", "the route answers {page:?}");
    let continued = ledger
        .flocker(&["backup", "enable", LOCATION, "--key-file", &key, "--credentials", &login])
        .await;
    ensure!(continued.is_err_and(|error| error.to_string().contains("of another cluster")));

    bucket.restic(repository, &["restore", "latest", "--target", &bucket.path("plain")]).await?;
    let (plain, _) =
        output(Command::new("sh").args(["-c", DESCRIBE]).current_dir(bucket.path("plain/data")))
            .await?;
    ensure!(plain == books, "restic alone restores\n{plain}\nand not\n{books}");
    fleet.mesh.judge_logs()
}

/// Returns the posts from before the backup. No request may fail during it.
async fn back_up_under_load(blog: &Project, browser: &Browser) -> Result<Vec<Post>> {
    let (application, mut posts) = (WordPress::install(browser).await?, Vec::new());
    for number in 0..3 {
        posts.push(publish(&application, browser, format!("before-{number}")).await?);
    }
    let load = async {
        for number in 0..u32::MAX {
            read(browser, &publish(&application, browser, format!("during-{number}-")).await?)
                .await?;
            tokio::time::sleep(THINK_TIME).await;
        }
        anyhow::bail!("the backup does not end")
    };
    tokio::select! {
        failed = load => failed,
        done = blog.flocker(&["backup", "create"]) => done.map(|_| posts),
    }
}
