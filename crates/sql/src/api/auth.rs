//! Implements etcd's `Auth` service.

use std::sync::Arc;

use bytes::Bytes;
use quorate_base::clock;
use tonic::{Request, Response, Status, async_trait};

use super::ApiServer;
use super::proto::auth_server::Auth;
use super::proto::permission::Type as PermissionType;
use super::proto::{self, Permission, ResponseHeader};
use crate::auth::AuthError;
use crate::auth::access::{Caller, CallerPermissions, root_only};
use crate::auth::change::AuthChange;
use crate::auth::table::{AuthTable, ROOT};
use crate::engine::error::EngineError;
use crate::log::{LogLevel, log};

/// How many characters of a user name are logged after a failed login.
const MAX_LOGGED_NAME_CHARS: usize = 64;

type Reply<T> = Result<Response<T>, Status>;

fn to_strings<'n>(names: impl IntoIterator<Item = &'n Bytes>) -> Vec<String> {
    names.into_iter().map(|name| String::from_utf8_lossy(name).into_owned()).collect()
}

impl ApiServer {
    /// Commits the change that `to_change` builds from the request, and returns the header for the response.
    async fn change_auth<T: prost::Message>(
        &self,
        request: Request<T>,
        to_change: impl FnOnce(T) -> AuthChange,
    ) -> Result<Option<ResponseHeader>, EngineError> {
        let (caller, message) = self.open(request);
        self.check_size(&message)?;
        Ok(Some(self.engine.change_auth(caller, to_change(message)).await?))
    }

    /// Returns the newest users and roles, if the caller passes the check `require`.
    async fn read_auth(
        &self,
        caller: Caller,
        require: impl FnOnce(CallerPermissions<'_>) -> Result<(), AuthError>,
    ) -> Result<Arc<AuthTable>, EngineError> {
        self.engine.read_barrier().await?;
        let table = self.engine.auth_table();
        require(table.access(&caller)?)?;
        Ok(table)
    }

    /// Hashes a new password. It checks the caller first, so that only `root` can make the server do that work.
    async fn hash_password(&self, caller: Caller, password: String) -> Result<Bytes, EngineError> {
        self.engine.authorize_stale(&caller, root_only).await?;
        self.passwords.hash(password).await
    }

    /// Checks a user's password, and returns a new token.
    async fn log_in(&self, name: &str, password: String) -> Result<String, EngineError> {
        self.engine.read_barrier().await?;
        let table = self.engine.auth_table();
        if !table.is_enabled {
            return Err(AuthError::NotEnabled.into());
        }
        let user = table.users.get(name.as_bytes());
        if user.is_some_and(|user| user.has_no_password()) {
            return Err(AuthError::UserHasNoPassword.into());
        }
        let is_correct = self.passwords.verify(password, user.map(|user| user.record.password.clone())).await?;
        let verified = if is_correct { user } else { None };
        let Some(user) = verified else {
            let name: String = name.chars().take(MAX_LOGGED_NAME_CHARS).collect();
            log(LogLevel::Warn, "rejected a login with a wrong user name or password", &[("user", &name)]);
            return Err(AuthError::LoginFailed.into());
        };
        // If the password has changed in the meantime, this token is invalid from the start.
        Ok(self.tokens.issue(name.as_bytes(), &user.password_id, clock::unix_seconds(clock::now())))
    }
}

#[async_trait]
impl Auth for ApiServer {
    async fn auth_enable(&self, request: Request<proto::AuthEnableRequest>) -> Reply<proto::AuthEnableResponse> {
        let header = self.change_auth(request, |_| AuthChange::Enable).await?;
        Ok(Response::new(proto::AuthEnableResponse { header }))
    }

    async fn auth_disable(&self, request: Request<proto::AuthDisableRequest>) -> Reply<proto::AuthDisableResponse> {
        let header = self.change_auth(request, |_| AuthChange::Disable).await?;
        Ok(Response::new(proto::AuthDisableResponse { header }))
    }

    async fn auth_status(&self, request: Request<proto::AuthStatusRequest>) -> Reply<proto::AuthStatusResponse> {
        let table = self.read_auth(self.caller(&request), root_only).await?;
        let enabled = table.is_enabled;
        let auth_revision = table.revision;
        Ok(Response::new(proto::AuthStatusResponse { header: self.header(), enabled, auth_revision }))
    }

    async fn authenticate(&self, request: Request<proto::AuthenticateRequest>) -> Reply<proto::AuthenticateResponse> {
        let proto::AuthenticateRequest { name, password } = request.into_inner();
        let token = self.log_in(&name, password).await?;
        Ok(Response::new(proto::AuthenticateResponse { header: self.header(), token }))
    }

    async fn user_add(&self, request: Request<proto::AuthUserAddRequest>) -> Reply<proto::AuthUserAddResponse> {
        // Like etcd, this ignores a hash that the client has sent.
        let proto::AuthUserAddRequest { password, options, .. } = request.get_ref();
        let password_hash = match options {
            Some(options) if options.no_password => None,
            _ => Some(self.hash_password(self.caller(&request), password.clone()).await?),
        };
        let header = self.change_auth(request, |add| AuthChange::AddUser { user: add.name.into(), password_hash });
        Ok(Response::new(proto::AuthUserAddResponse { header: header.await? }))
    }

    async fn user_get(&self, request: Request<proto::AuthUserGetRequest>) -> Reply<proto::AuthUserGetResponse> {
        let (caller, proto::AuthUserGetRequest { name }) = self.open(request);
        let table = self.read_auth(caller, |access| access.require_root_or(|own| own.record.name == name)).await?;
        let user = table.users.get(name.as_bytes()).ok_or(AuthError::UserNotFound)?;
        Ok(Response::new(proto::AuthUserGetResponse { header: self.header(), roles: to_strings(&user.record.roles) }))
    }

    async fn user_list(&self, request: Request<proto::AuthUserListRequest>) -> Reply<proto::AuthUserListResponse> {
        let table = self.read_auth(self.caller(&request), root_only).await?;
        Ok(Response::new(proto::AuthUserListResponse { header: self.header(), users: to_strings(table.users.keys()) }))
    }

    async fn user_delete(
        &self,
        request: Request<proto::AuthUserDeleteRequest>,
    ) -> Reply<proto::AuthUserDeleteResponse> {
        let header = self.change_auth(request, |delete| AuthChange::DeleteUser(delete.name.into())).await?;
        Ok(Response::new(proto::AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<proto::AuthUserChangePasswordRequest>,
    ) -> Reply<proto::AuthUserChangePasswordResponse> {
        let proto::AuthUserChangePasswordRequest { password, hashed_password, .. } = request.get_ref();
        let password_hash = if password.is_empty() {
            // Like etcd, this stores the client's hash. If that is also empty, no password matches any more.
            aws_smithy_types::base64::decode(hashed_password).map_err(|_| AuthError::UserHasNoPassword)?.into()
        } else {
            self.hash_password(self.caller(&request), password.clone()).await?
        };
        let header =
            self.change_auth(request, |set| AuthChange::ChangePassword { user: set.name.into(), password_hash });
        Ok(Response::new(proto::AuthUserChangePasswordResponse { header: header.await? }))
    }

    async fn user_grant_role(
        &self,
        request: Request<proto::AuthUserGrantRoleRequest>,
    ) -> Reply<proto::AuthUserGrantRoleResponse> {
        let header = self
            .change_auth(request, |grant| AuthChange::GrantRole { user: grant.user.into(), role: grant.role.into() });
        Ok(Response::new(proto::AuthUserGrantRoleResponse { header: header.await? }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<proto::AuthUserRevokeRoleRequest>,
    ) -> Reply<proto::AuthUserRevokeRoleResponse> {
        let header = self.change_auth(request, |revoke| AuthChange::RevokeRole {
            user: revoke.name.into(),
            role: revoke.role.into(),
        });
        Ok(Response::new(proto::AuthUserRevokeRoleResponse { header: header.await? }))
    }

    async fn role_add(&self, request: Request<proto::AuthRoleAddRequest>) -> Reply<proto::AuthRoleAddResponse> {
        let header = self.change_auth(request, |add| AuthChange::AddRole(add.name.into())).await?;
        Ok(Response::new(proto::AuthRoleAddResponse { header }))
    }

    async fn role_get(&self, request: Request<proto::AuthRoleGetRequest>) -> Reply<proto::AuthRoleGetResponse> {
        let (caller, proto::AuthRoleGetRequest { role: name }) = self.open(request);
        let name = Bytes::from(name);
        let table =
            self.read_auth(caller, |access| access.require_root_or(|own| own.record.roles.contains(&name))).await?;
        let role = table.roles.get(&name).ok_or(AuthError::RoleNotFound)?;
        let perm = if name == ROOT {
            vec![Permission { perm_type: PermissionType::Readwrite as i32, key: Bytes::new(), range_end: "\0".into() }]
        } else {
            role.record.key_permission.clone()
        };
        Ok(Response::new(proto::AuthRoleGetResponse { header: self.header(), perm }))
    }

    async fn role_list(&self, request: Request<proto::AuthRoleListRequest>) -> Reply<proto::AuthRoleListResponse> {
        let table = self.read_auth(self.caller(&request), root_only).await?;
        Ok(Response::new(proto::AuthRoleListResponse { header: self.header(), roles: to_strings(table.roles.keys()) }))
    }

    async fn role_delete(
        &self,
        request: Request<proto::AuthRoleDeleteRequest>,
    ) -> Reply<proto::AuthRoleDeleteResponse> {
        let header = self.change_auth(request, |delete| AuthChange::DeleteRole(delete.role.into())).await?;
        Ok(Response::new(proto::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<proto::AuthRoleGrantPermissionRequest>,
    ) -> Reply<proto::AuthRoleGrantPermissionResponse> {
        let header = self.change_auth(request, |grant| AuthChange::GrantPermission {
            role: grant.name.into(),
            permission: grant.perm,
        });
        Ok(Response::new(proto::AuthRoleGrantPermissionResponse { header: header.await? }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<proto::AuthRoleRevokePermissionRequest>,
    ) -> Reply<proto::AuthRoleRevokePermissionResponse> {
        let header = self.change_auth(request, |revoke| AuthChange::RevokePermission {
            role: revoke.role.into(),
            key: revoke.key,
            range_end: revoke.range_end,
        });
        Ok(Response::new(proto::AuthRoleRevokePermissionResponse { header: header.await? }))
    }
}
