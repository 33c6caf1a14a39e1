//! `flocker pull`. One node pulls; the next deployment pins the new images, and the others copy them from there.

use std::collections::BTreeMap;

use flocker_base::Name;
use flocker_model::PullPolicy;
use serde::Serialize;

use super::{Source, load, logins, no_project, options_with, selection, warn};
use crate::api::{ApiError, ErrorCode, Schema};
use crate::cli::args::projects::Pull;
use crate::cli::commands::projects::session;
use crate::cli::commands::{Context, unless_interrupted};
use crate::cli::output::{self, Ended};
use crate::render::values::clean;
use crate::transfer::session::{Request, answer};

#[derive(Default, Serialize)]
struct Pulled {
    images: Vec<String>,
    failures: Vec<String>,
}

impl Schema for Pulled {
    const SCHEMA: &'static str = "flocker.pulled/1";
}

pub(in crate::cli) async fn run(context: &Context, args: &Pull) -> Result<(), Ended> {
    let services = args.services.names.iter().map(|name| selection::key(&name.to_string()));
    let (services, options) =
        (services.collect::<Result<Vec<_>, _>>()?, options_with(context, &args.source)?);
    let Source::Project(prepared) = load(context, options, &services, |_| args.include_deps)?
    else {
        return Err(no_project().into());
    };
    let deployment = &prepared.project.deployment;
    let containers = deployment.services.iter().filter_map(|service| service.engine.container());
    let images: BTreeMap<_, _> = containers
        .filter(|one| one.options.pull_policy != PullPolicy::Never)
        .filter(|one| prepared.builds.iter().all(|build| build.tag != one.image))
        .map(|one| (one.image.clone(), one.options.platform.clone()))
        .collect();
    let (logins, mut pulled) = (logins::read(deployment).await, Pulled::default());
    for (image, platform) in images {
        let request = Request::Pull { image: image.clone(), platform, logins: logins.clone() };
        let pulling = async {
            let bar = context.bar();
            bar.show(&format!("pulling {}", clean(&image)));
            answer::<Name>(session::open(context, &request).await?).await
        };
        match unless_interrupted(pulling, "no service was changed").await {
            Ok(_) if context.json() || context.quiet() => pulled.images.push(image),
            Ok(node) => output::result(&format!("pulled {} on {node}\n", clean(&image)))?,
            Err(error) if error.code == ErrorCode::Internal => pulled.failures.push(error.message),
            Err(error) => return Err(error.into()),
        }
    }
    if !pulled.failures.is_empty() && !args.ignore_pull_failures {
        Err(ApiError::internal(pulled.failures.join("; ")).into())
    } else if context.json() {
        output::document(pulled)
    } else {
        warn(&pulled.failures);
        Ok(())
    }
}
