//! The client's calls about Compose projects.

use flocker_base::Name;
use flocker_manifest::Deployment;
use flocker_manifest::project::Storage;
use flocker_model::RestartPolicy;
use http::Method;

use super::{Client, Effect};
use crate::BackupStatus;
use crate::ClusterNames;
use crate::LocalDataList;
use crate::bundles::{BundleReply, BundleRequest};
use crate::error::{ApiError, ErrorCode};
use crate::private::Hide as _;
use crate::projects::{DownRequest, ProjectList, ProjectOutcome, ProjectReply, ProjectRequest};
use crate::releases::{ProjectHistory, ReleaseReply};
use crate::requests::DeployReply;

/// How the server's error for an unknown route begins.
const UNKNOWN_ROUTE: &str = "the API has no ";
/// The warning for a deployment through an agent of release 0.1.
const WITHOUT_PROJECT: &str = "the agent runs release 0.1, which has no projects: services, volumes \
    and secrets are shared by name with other applications, and services reach one another only \
    through 'links'; restart the agent with this release";

impl Client {
    /// Reports these as the directory and the first Compose file of the projects that the client deploys.
    #[must_use]
    pub fn deploying_from(self, directory: String, file: Option<String>) -> Self {
        Self { directory: Some(directory), file, ..self }
    }

    /// The state of the backups. Release 0.2 has none.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn backups(&self) -> Result<BackupStatus, ApiError> {
        match self.call(Method::GET, "/v1/backups", None::<&()>, Effect::Reads).await {
            Err(error) if error.code == ErrorCode::NotFound => Ok(BackupStatus::default()),
            status => status,
        }
    }

    /// The containers with a notable amount of data outside their volumes. Release 0.2 knows of none.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn local_data(&self) -> Result<LocalDataList, ApiError> {
        match self.call(Method::GET, "/v1/local-data", None::<&()>, Effect::Reads).await {
            Err(error) if error.code == ErrorCode::NotFound => Ok(LocalDataList::default()),
            list => list,
        }
    }

    /// What the names of each project stand for.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn names(&self) -> Result<ClusterNames, ApiError> {
        // Release 0.2 lacks the first route, and release 0.1 the second too.
        match self.call(Method::GET, "/v1/names", None::<&()>, Effect::Reads).await {
            Err(error) if error.code == ErrorCode::NotFound => {}
            names => return names,
        }
        match self.call(Method::GET, "/v1/projects", None::<&()>, Effect::Reads).await {
            Ok(ProjectList { projects }) => Ok(ClusterNames::of(&projects)),
            Err(error) if error.code == ErrorCode::NotFound => Ok(ClusterNames::default()),
            Err(error) => Err(error),
        }
    }

    /// Deploys a project, or plans that. An agent of release 0.1 gets the plain deployment if the
    /// request needs nothing newer, and the reply has a warning that says so.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn deploy_project(&self, request: &ProjectRequest) -> Result<ProjectReply, ApiError> {
        Ok(self.release_project(request).await?.reply)
    }

    /// The releases and restore points of a project.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn history(&self, project: &Name) -> Result<ProjectHistory, ApiError> {
        let path = format!("/v1/projects/{project}/history");
        match self.call(Method::GET, &path, None::<&()>, Effect::Reads).await {
            Err(error) if is_unknown_route(&error) => {
                Err(ApiError::new(ErrorCode::Usage, "the agent is too old for this command")
                    .hint("restart it with release 0.4 or later: see 'flocker version'"))
            }
            history => history,
        }
    }

    /// As [`Self::deploy_project`], with the number of the release.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn release_project(
        &self,
        request: &ProjectRequest,
    ) -> Result<ReleaseReply, ApiError> {
        let effect = if request.plan { Effect::Reads } else { Effect::Changes };
        let mut path = "/v1/projects".to_owned();
        // There is no file without a directory.
        for (start, value) in [("?directory=", &self.directory), ("&file=", &self.file)] {
            if let Some(value) = value {
                path.push_str(start);
                path.extend(value.bytes().map(|byte| format!("%{byte:02X}")));
            }
        }
        let path = self.with_values(&path);
        let reply: Result<ReleaseReply, ApiError> =
            self.call(Method::POST, &path, Some(request), effect).await;
        match reply.map(|reply| reply.hidden_unless(self.shows_values)) {
            Err(error) if is_unknown_route(&error) && fits_old_agent(request) => {
                Ok(ReleaseReply::new(self.deploy_without_project(request).await?, None))
            }
            reply => reply.map_err(explain),
        }
    }

    /// Takes one step of uploading a bundle.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn bundle(&self, request: &BundleRequest) -> Result<BundleReply, ApiError> {
        self.call(Method::POST, "/v1/bundles", Some(request), Effect::Changes)
            .await
            .map_err(explain)
    }

    /// The projects.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn projects(&self) -> Result<ProjectList, ApiError> {
        self.call(Method::GET, "/v1/projects", None::<&()>, Effect::Reads).await.map_err(explain)
    }

    /// Removes a project's services and routes.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn down(&self, request: &DownRequest) -> Result<DeployReply, ApiError> {
        let path = "/v1/projects/down";
        self.call(Method::POST, path, Some(request), Effect::Changes).await.map_err(explain)
    }

    async fn deploy_without_project(
        &self,
        request: &ProjectRequest,
    ) -> Result<ProjectReply, ApiError> {
        let deployment = without_unset_policy(request);
        let names = deployment.services.iter().map(|it| (it.name.clone(), it.name.clone()));
        let services = names.collect();
        let outcome = if request.plan {
            let mut reply = self.plan(deployment).await?;
            reply.warnings.push(WITHOUT_PROJECT.to_owned());
            ProjectOutcome::Planned(reply)
        } else {
            let mut reply = self.deploy(deployment).await?;
            reply.warnings.push(WITHOUT_PROJECT.to_owned());
            ProjectOutcome::Deployed(reply)
        };
        Ok(ProjectReply { services, notes: Vec::new(), outcome })
    }
}

fn fits_old_agent(request: &ProjectRequest) -> bool {
    !request.remove_orphans
        && request.adopt != Some(false)
        && request.project.storage == Storage::default()
        && without_unset_policy(request).services.iter().all(|it| it.engine.options().is_empty())
}

/// The deployment as release 0.1 reads a file that names no restart policy.
fn without_unset_policy(request: &ProjectRequest) -> Deployment {
    let mut deployment = request.project.deployment.clone();
    for options in deployment.services.iter_mut().filter_map(|it| it.engine.options_mut()) {
        if options.restart == RestartPolicy::Unset {
            options.restart = RestartPolicy::Always;
        }
    }
    deployment
}

fn is_unknown_route(error: &ApiError) -> bool {
    error.code == ErrorCode::NotFound && error.message.starts_with(UNKNOWN_ROUTE)
}

fn explain(error: ApiError) -> ApiError {
    if !is_unknown_route(&error) {
        return error;
    }
    ApiError::new(ErrorCode::Usage, "the agent runs release 0.1, which has no Compose projects")
        .hint("restart the agent with this release; 'flocker version' shows both versions")
}
