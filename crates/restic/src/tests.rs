//! The arguments, files and output of restic, without running it.

use super::*;

const LOGIN: &str = "AWS_ACCESS_KEY_ID=the-id\nAWS_SECRET_ACCESS_KEY=s3cret/+=\n";

fn restic() -> Restic {
    let access = Access {
        location: "s3:example.com/bucket/".to_owned().try_into().unwrap(),
        key: Key::generate(&[7; 32]),
        credentials: Credentials::parse(LOGIN.as_bytes()).unwrap(),
        upload_limit: Some(1500),
    };
    let (program, name, directory) = ("restic".into(), "cluster".into(), "/work".into());
    Restic {
        program,
        store: None,
        access,
        name,
        directory,
        is_background: false,
        observer: Arc::new(drop),
    }
}

#[test]
fn secrets_are_only_in_the_environment_and_values_are_never_options() {
    let restic = restic();
    let command = restic.command(&Call::new("backup").option("tag", ["--repo=x"]).operands(["-r"]));
    let arguments: Vec<_> =
        command.as_std().get_args().map(|word| word.to_str().unwrap()).collect();
    assert_eq!(arguments[4..], ["--limit-upload=2", "--tag=--repo=x", "--", "-r"]);
    let environment = format!("{:?}", Vec::from_iter(command.as_std().get_envs()));
    for secret in ["the-id", "s3cret", "0707"] {
        assert!(environment.contains(secret));
        assert!(!format!("{arguments:?} {:?}", restic.access).contains(secret));
    }
    assert_eq!(literal_pattern(r"/a[1]*\?"), r"/a\[1\]\*\\\?");
    assert!(Access { credentials: Credentials::default(), ..restic.access }.check().is_err());
}

#[test]
fn a_location_has_a_known_form_and_no_password() {
    let is_valid = |text: &str| Location::try_from(text.to_owned()).is_ok();
    for good in ["/mnt/a:b", "s3:https://h:9/b/p", "rest:http://h", "sftp:u@h:p", "sftp://h:22//p"]
    {
        assert!(is_valid(good), "{good}");
    }
    for bad in [
        "",
        "/",
        "relative",
        "s3:host",
        "s3://bucket/p",
        "rest:https://u:p@h/",
        "rclone:x:",
        "sftp:-oX=y:p",
        "sftp:u@-oX:p",
        "sftp://u:p@h/p",
        "/a\nb",
    ] {
        assert!(!is_valid(bad), "{bad}");
    }
}

#[test]
fn files_are_read_as_people_save_them() {
    let wide =
        |text: &str| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for file in [
        wide(LOGIN),
        format!("\u{feff}{}", LOGIN.replace('\n', " \r\n")).into_bytes(),
        b"# caf\xe9\nexport AWS_ACCESS_KEY_ID='the-id' # ours\nAWS_SECRET_ACCESS_KEY=\"s3cret/+=\""
            .to_vec(),
        b"[default]\naws_access_key_id = the-id\naws_secret_access_key = s3cret/+=".to_vec(),
    ] {
        assert_eq!(Credentials::parse(&file), Credentials::parse(LOGIN.as_bytes()));
    }
    for bad in [
        "hunter2",
        "RESTIC_PASSWORD_COMMAND=hunter2",
        "AWS_ACCESS_KEY_ID=hunter2",
        "HTTPS_PROXY='hunter2",
    ] {
        let error = Credentials::parse(format!("{LOGIN}{bad}").as_bytes()).unwrap_err();
        assert!(error.starts_with("line 3 ") && !error.contains("hunter2"), "{error}");
    }
    let key = Key::generate(&[1; 32]);
    assert_eq!(Key::parse(&wide(&format!("\r\n {}\r\n", key.reveal()))), Ok(key));
    assert!(Key::parse(b"short").is_err() && Key::parse(LOGIN.as_bytes()).is_err());
}

#[test]
fn a_retention_policy_never_keeps_nothing() {
    for text in ["all", "1", "3,24h,7d,4w,6m,2y"] {
        assert_eq!(text.parse::<Keep>().unwrap().to_string(), text);
    }
    for bad in ["", "0", "0d", "7d,1d", "7x", "all,1", "70000"] {
        assert!(bad.parse::<Keep>().is_err(), "{bad}");
    }
    let (keep, day) = ("2,1w".parse::<Keep>().unwrap(), Duration::from_secs(86_400));
    assert_eq!([day, 10 * day].map(|period| keep.reach(period)), [14 * day, 30 * day]);
}

#[test]
fn only_recent_versions_are_used() {
    let is_recent = |version| judge_version(&format!("restic {version} compiled with go")).is_ok();
    assert_eq!(
        ["0.9.6", "0.17.0", "0.17.1-dev", "1.0.0"].map(is_recent),
        [false, false, true, true]
    );
    assert!(judge_version("").is_err());
}

#[test]
fn a_server_that_fails_from_the_start_is_given_up_and_its_message_is_redacted() {
    let mut output = Output::default();
    let retry = |request| format!("{request} returned error, retrying after 1s: the-id is unknown");
    for request in ["Save(<data/1>)"; 5].into_iter().chain(["Stat(<config/>)"; 2]) {
        output.error(&retry(request)).unwrap();
    }
    let given_up = output.error(&retry("Stat(<config/>)")).map(|_| 0);
    let error = output.finish(given_up, "URL", |text| restic().access.redact(text)).unwrap_err();
    assert_eq!(
        error.to_string(),
        "cannot use URL: *** is unknown; check the location and the credentials"
    );
}

#[test]
fn a_backup_with_unreadable_files_is_a_failure() {
    let mut output = Output::default();
    output.error(r#"{"message_type":"error","error":{"message":"read a: I/O error"}}"#).unwrap();
    output.line(r#"{"message_type":"summary","snapshot_id":"1"}"#.into());
    assert_eq!(
        output.finish(Ok(3), "", str::to_owned),
        Err(ResticError::Partial("read a: I/O error".into()))
    );
}

#[test]
fn retention_keeps_the_last_backup_of_each_calendar_period() {
    // Days since 1970. Day 4 was a Monday.
    let days = [0, 3, 4, 30, 31, 364, 365, 366];
    let time = |day: &u64| flocker_base::WallTime::from_millis(day * 86_400_000);
    for (policy, expected) in [
        ("all", &days[..]),
        ("2", &[366, 365]),
        ("1d", &[366, 365]),
        ("1h,2d", &[366, 365, 366, 365, 364]),
        ("3w", &[366, 31, 4, 3]),
        ("3m", &[366, 364, 31, 30]),
        ("5y", &[366, 364, 0]),
    ] {
        let kept = policy.parse::<Keep>().unwrap().select(&days, time);
        assert_eq!(kept, Vec::from_iter(expected), "{policy}");
    }
    assert_eq!("1d".parse::<Keep>().unwrap().select(&[1, 9000, 2], time), [&2, &9000]);
}

#[test]
fn the_backup_that_was_current_at_each_recent_midnight_is_kept() {
    const DAY: u64 = 24;
    // In hours: several a day, an idle month, and a burst.
    let hours = [9, 16, 30, 47, 48, 50, 800, 801, 802, 803, 830, 900];
    let time = |hour: &u64| flocker_base::WallTime::from_millis(hour * 3_600_000 + 1);
    for (made, days) in (1..=hours.len()).flat_map(|made| (1..=4).map(move |days| (made, days))) {
        let all = &hours[..made];
        let kept = format!("{days}d").parse::<Keep>().unwrap().select(all, time);
        let today = all[made - 1] / DAY;
        for midnight in (today + 1).saturating_sub(days)..=today {
            let current = all.iter().rfind(|hour| **hour < midnight * DAY);
            assert!(current.is_none_or(|hour| kept.contains(&hour)), "{days}d of {all:?}");
        }
    }
}

#[test]
fn a_refused_deletion_is_a_failure_whatever_the_exit_code() {
    for (file, code) in [("snapshot/b0", 0), ("snapshot/b0", 3), ("data/2b", 0)] {
        let mut output = Output::default();
        output.error(&format!("Remove(<{file}>) failed: 403 Forbidden")).unwrap();
        output.error(&format!("unable to remove {file} from the repository")).unwrap();
        let error = output.finish(Ok(code), "URL", str::to_owned).unwrap_err().to_string();
        assert!(error.starts_with("URL did not delete") && error.contains("403"), "{error}");
    }
}

#[test]
fn only_a_call_with_a_day_of_patience_starts_at_low_priority() {
    for command in ["cat", "init", "unlock", "snapshots", "dump", "forget"] {
        assert_eq!(Lowering::of(command), None, "{command}");
    }
    for command in ["backup", "restore"] {
        assert_eq!(Lowering::of(command), Some(Lowering::AtFirstProgress), "{command}");
    }
    for command in ["check", "prune"] {
        assert_eq!(Lowering::of(command), Some(Lowering::AtStart), "{command}");
        assert_eq!(Call::new(command).patience(), Duration::from_secs(24 * 3600));
    }
}

#[tokio::test]
async fn a_backup_has_normal_priority_until_its_first_progress() {
    const SCRIPT: &str = r#"before=$(nice)
        echo '{"message_type":"status","bytes_done":1}'
        read -r _
        echo "[$before,$(nice)]""#;
    // `sh backup` runs this file.
    let directory = tempfile::tempdir().unwrap();
    let mut script = std::fs::File::create_new(directory.path().join("backup")).unwrap();
    io::Write::write_all(&mut script, SCRIPT.as_bytes()).unwrap();
    let progressed = tokio_util::sync::CancellationToken::new();
    let input = futures_util::stream::once(progressed.clone().cancelled_owned());
    let input = input.map(|()| io::Result::Ok(Bytes::new())).boxed();
    let observer: Observer = Arc::new(move |_| progressed.cancel());
    let restic = Restic { program: "sh".into(), is_background: true, observer, ..restic() };
    let call = Call::new("backup").within(directory.path()).input("file", input);
    let own = rustix::process::getpriority_process(None).unwrap();
    assert_eq!(restic.run(call).await.unwrap(), format!("[{own},19]"));
}
