//! Health checks of real containers.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_container_serves_once_its_own_test_passes_and_for_as_long() {
    let (dockerd, folder) = (Dockerd::start().await, Sandbox::new());
    let test = "test -e /data/well || { echo not yet; exit 1; }";
    let archive = dockerd.folder.path().join("image.tar").display().to_string();
    let of_image = format!("HEALTHCHECK --interval=200ms --retries=2 CMD {test}");
    dockerd.docker(&["import", "--change", &of_image, &archive, "tested:test"]);
    let mut wanted = [scripted(folder.path(), 1, SERVE), scripted(folder.path(), 2, SERVE)];
    let [first, second] = &mut wanted;
    first.container.as_mut().expect("a container").spec.check = Some(HealthCheck {
        test: vec!["CMD-SHELL".to_owned(), test.to_owned()],
        interval: Duration::from_millis(200),
        timeout: LIMIT,
        retries: 2,
        start_period: Duration::ZERO,
    });
    second.container.as_mut().expect("a container").spec.image = "tested:test".to_owned();
    let mut engine = dockerd.engine(folder.path());
    for wanted in &wanted {
        let (service, well) = (wanted.service, wanted.folder.join("well"));
        engine.start(wanted).await.expect("starts");
        let began = now();
        loop {
            let early = engine.ready(service, Duration::from_secs(2)).await;
            let early = early.expect_err("it is not well").to_string();
            assert!(!early.contains("not yet"), "the check's output is private: {early}");
            let log = std::fs::read_to_string(engine.log_path(service)).unwrap_or_default();
            if early.contains("its health check failed") && log.contains("not yet") {
                break;
            }
            assert!(now() < began + LIMIT, "its test does not run: {early}");
        }
        put(&well, "");
        engine.ready(service, LIMIT).await.expect("is well");
        std::fs::remove_file(&well).expect("there");
        until_unhealthy(&engine, service, true).await;
        put(&well, "");
        until_unhealthy(&engine, service, false).await;
        // Another agent takes it for well until its test has failed so often again.
        std::fs::remove_file(&well).expect("there");
        drop(engine);
        engine = dockerd.engine(folder.path());
        until_unhealthy(&engine, service, true).await;
        engine.kill(service).await.expect("kills");
    }
    nothing_is_left(&dockerd, &folder).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_health_check_that_times_out_leaves_no_process_behind() {
    let (dockerd, folder) = (Dockerd::start().await, Sandbox::new());
    let mut wanted = scripted(folder.path(), 1, SERVE);
    wanted.container.as_mut().expect("a container").spec.check = Some(HealthCheck {
        test: vec!["CMD-SHELL".to_owned(), "echo >>/data/runs; sleep 600 | cat".to_owned()],
        interval: Duration::from_millis(100),
        timeout: Duration::from_secs(1),
        retries: 2,
        start_period: Duration::ZERO,
    });
    let engine = dockerd.engine(folder.path());
    engine.start(&wanted).await.expect("starts");
    let runs = || std::fs::read(wanted.folder.join("runs")).map_or(0, |it| it.len());
    until("three checks have timed out", || runs() > 3).await;
    let container = dockerd.docker(&["ps", "--quiet"]);
    let listed = dockerd.docker(&["top", container.trim()]);
    let left = listed.lines().filter(|it| it.ends_with("sleep 600")).count();
    assert!(left <= 1, "{listed}");
    engine.kill(wanted.service).await.expect("kills");
    nothing_is_left(&dockerd, &folder).await;
}
