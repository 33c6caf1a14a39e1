//! What names mean in a cluster whose projects use the same ones.

use flocker_model::ProjectSpec;
use serde_json::json;

use super::*;

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

/// `shop` was deployed first and has the plain names. `legacy` belongs to no project.
fn cluster() -> ClusterNames {
    let projects: Vec<ProjectSpec> = serde_json::from_value(json!([
        {
            "name": "blog",
            "services": {"web": "blog-web", "main-db": "main-db", "node": "blog-node"},
            "volumes": {"data": "blog-data", "pics": "album", "local-media": "album"},
            "volume_details": {
                "pics": {"is_member": true, "name": "pictures"},
                "local-media": {"is_member": true, "path": "media"},
            },
            "secrets": {"db_key": "blog-db_key"},
        },
        {
            "name": "shop",
            "services": {"web": "web", "cache": "cache", "node": "node"},
            "volumes": {"data": "data", "log": "data"},
            "volume_details": {"data": {"is_member": true, "was_root": true}, "log": {"is_member": true}},
            "secrets": {"db_key": "db_key", "token": "token"},
        },
    ]))
    .expect("records");
    let mut names = ClusterNames::of(&projects);
    names.services.retain(|service| !service.as_str().ends_with("node"));
    names.services.extend(["node-1", "blog-node-1", "legacy"].map(name));
    for project in &mut names.projects {
        project.directory = Some(format!("/srv/{}", project.name));
    }
    names
}

fn directory(project: &str, path: &str) -> Scope {
    Scope::Directory { project: name(project), path: path.to_owned() }
}

/// The meaning of `KIND NAME` as `PROJECT:NAME[/MEMBER]`, or the error.
fn meaning(names: &ClusterNames, scope: &Scope, written: &str) -> String {
    let spelled = match written.split_once(' ').expect("a kind") {
        ("service", text) => Spelled::service(text),
        ("volume", text) => Spelled::volume(text),
        (_, text) => Spelled::secret(text),
    };
    match resolve(names, scope, &spelled.expect("valid")) {
        Ok(found) => {
            let member = found.member.map(|member| format!("/{member}")).unwrap_or_default();
            format!("{}:{}{member}", found.project.as_ref().map_or("", Name::as_str), found.name)
        }
        Err(error) => error.message,
    }
}

#[test]
fn a_name_in_a_project_means_that_projects_record() {
    for scope in
        [Scope::Named(name("blog")), directory("blog", "/srv/blog"), directory("blog", "/ci/blog")]
    {
        for (written, expected) in [
            ("service web", "blog:blog-web"),
            ("service blog-web", "blog:blog-web"),
            ("service Main_DB", "blog:main-db"),
            ("service node-1", "blog:blog-node-1"),
            (
                "service legacy",
                if matches!(scope, Scope::Named(_)) {
                    "project blog has no service legacy"
                } else {
                    ":legacy"
                },
            ),
            ("service cache", "project blog has no service cache"),
            ("service /web", "shop:web"),
            ("volume data", "blog:blog-data"),
            ("volume blog_data", "blog:blog-data"),
            ("volume pics", "blog:album/pics"),
            ("volume pictures", "blog:album/pics"),
            ("volume ./media/", "blog:album/local-media"),
            ("volume album", "blog:album"),
            ("volume ./other", "project blog has no volume ./other"),
            ("secret db_key", "blog:blog-db_key"),
            ("secret token", "project blog has no secret token"),
            ("secret new", ":new"),
        ] {
            assert_eq!(meaning(&cluster(), &scope, written), expected, "{written} in {scope:?}");
        }
    }
}

#[test]
fn elsewhere_a_name_is_cluster_wide() {
    for (written, expected) in [
        ("service web", "shop:web"),
        ("service shop-web", "shop:web"),
        ("service blog-web", "blog:blog-web"),
        ("service node-1", "shop:node-1"),
        ("service unknown", ":unknown"),
        ("volume data", "shop:data"),
        ("volume shop-data", "shop:data/data"),
        ("volume blog-pics", "blog:album/pics"),
        ("volume ./media", "./media is a path, which means a volume only in a project"),
    ] {
        assert_eq!(meaning(&cluster(), &Scope::Cluster, written), expected, "{written}");
    }
    let is_ambiguous = |scope: &Scope, text| {
        resolve(&cluster(), scope, &Spelled::service(text).expect("valid"))
            .expect("resolves")
            .is_ambiguous
    };
    assert!(is_ambiguous(&Scope::Cluster, "web"));
    assert!(!is_ambiguous(&Scope::Cluster, "/web") && !is_ambiguous(&Scope::Cluster, "cache"));
    assert!(!is_ambiguous(&Scope::Named(name("shop")), "web"));
}

#[test]
fn a_directory_never_stands_for_a_project_that_was_deployed_from_another() {
    let mut names = cluster();
    for (scope, written, expected) in [
        (directory("staging", "/srv/staging"), "service web", "project staging has no service web"),
        (directory("staging", "/srv/staging"), "service shop-web", "shop:web"),
        (Scope::Named(name("blog")), "service shop-web", "project blog has no service shop-web"),
        (Scope::Named(name("staging")), "service web", "project staging not found"),
        // Only `-p shop` was deployed from there.
        (directory("app", "/srv/shop"), "service web", "shop:web"),
        (
            directory("shop", "/srv/blog"),
            "service web",
            "project shop was deployed from /srv/shop, and this directory as project blog",
        ),
    ] {
        assert_eq!(meaning(&names, &scope, written), expected, "{written} in {scope:?}");
    }
    names.projects[0].directory = Some("/srv/shop".to_owned());
    let both = meaning(&names, &directory("app", "/srv/shop"), "service web");
    assert_eq!(both, "project app has no service web");
}

#[test]
fn a_projects_list_has_its_own_records_and_the_members_of_its_sets() {
    let (names, blog) = (cluster(), name("blog"));
    let own =
        names.services.iter().filter(|own| belongs_to(&names, &blog, Kind::Service, own.as_str()));
    assert!(own.map(Name::as_str).eq(["blog-node-1", "blog-web", "main-db"]));
}
