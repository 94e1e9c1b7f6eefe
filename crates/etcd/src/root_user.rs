//! Sets up etcd's user `root`, and enables authentication.

use quorate_base::secret::Secret;

use crate::client::{ClientError, EtcdClient};

const ROOT: &str = "root";

impl EtcdClient {
    /// Gives `root` this password and the role `root`, and enables authentication. It can be repeated, and other
    /// servers may do the same at the same time. Requires a client with a long timeout, because hashing a password is
    /// slow.
    pub async fn enable_auth(&mut self, password: &Secret) -> Result<(), ClientError> {
        let mut auth = self.client.auth_client();
        match Box::pin(auth.user_add(ROOT, password.reveal(), None)).await {
            // ErrGRPCUserAlreadyExist (etcd api/v3rpc/rpctypes).
            Err(etcd_client::Error::GRpcStatus(status)) if status.message().contains("user name already exists") => {
                Box::pin(auth.user_change_password(ROOT, password.reveal())).await?;
            }
            Err(error) => return Err(error.into()),
            Ok(_) => {}
        }
        // This role is built in, so it does not have to be created.
        Box::pin(auth.user_grant_role(ROOT, ROOT)).await?;
        Box::pin(auth.auth_enable()).await?;
        Ok(())
    }
}
