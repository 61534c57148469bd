//! A client whose commands, queries and replies are the Rust types of an application.

use crate::client::Client;
use crate::client::session::{SessionError, SessionOptions};
use crate::client::session_pool::{PooledSession, SessionPool};
use bytes::Bytes;
use consensus_core::typed::{self, IndexedApplication, TypedError};
use std::{fmt, marker::PhantomData, time::Duration};

/// A client of a group whose nodes run [`Typed<T>`](consensus_core::typed::Typed). Feature `typed`.
///
/// It is cheap to clone, and any number of tasks may call it concurrently: each command in flight
/// borrows a session from a [`SessionPool`].
///
/// ```no_run
/// # use consensus_core::typed::Application;
/// # struct Counter(u64);
/// # impl Application for Counter {
/// #     type Command = u64;
/// #     type Query = ();
/// #     type Reply = u64;
/// #     fn apply(&mut self, more: u64) -> u64 { self.0 += more; self.0 }
/// #     fn read(&self, (): ()) -> u64 { self.0 }
/// # }
/// # async fn run(cluster: net_quic::ClusterDir) -> Result<(), Box<dyn std::error::Error>> {
/// let counter = cluster.client()?.typed::<Counter>(std::time::Duration::from_secs(10));
/// let sum = counter.call(&5).await?;
/// assert!(counter.read(&()).await? >= sum);
/// # Ok(())
/// # }
/// ```
pub struct TypedClient<T> {
    sessions: SessionPool,
    application: PhantomData<fn() -> T>,
}

/// A session borrowed from a [`TypedClient`], in which a command with an unknown outcome can be
/// [repeated](Self::repeat). Feature `typed`.
pub struct TypedSession<T> {
    session: PooledSession,
    /// The encoded command of the last `call`.
    last_command: Option<Bytes>,
    application: PhantomData<fn() -> T>,
}

/// Why a typed call has no reply. Feature `typed`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TypedCallError {
    /// The group returned no result.
    #[error(transparent)]
    Session(#[from] SessionError),
    /// The request or the reply could not be encoded or decoded.
    #[error(transparent)]
    Encoding(#[from] TypedError),
    /// [`TypedSession::repeat`] was called without a preceding command.
    #[error("this session has no command to repeat; use `call`")]
    NothingToRepeat,
}

impl TypedCallError {
    /// Whether the command may have been applied, or may still be. If false, it definitely was not,
    /// and can safely be sent again.
    #[must_use]
    pub const fn is_unknown(&self) -> bool {
        match self {
            Self::Session(error) => error.is_unknown(),
            Self::Encoding(TypedError::Write(_)) | Self::NothingToRepeat => false,
            // Includes `Refused`: the command is in the log, and a replica with a newer version of
            // the program may have applied it.
            Self::Encoding(_) => true,
        }
    }
}

impl Client {
    /// Creates a client for the application `T`, whose calls are retried for up to `timeout`.
    /// Feature `typed`.
    #[must_use]
    pub fn typed<T: IndexedApplication>(&self, timeout: Duration) -> TypedClient<T> {
        self.typed_with(SessionOptions::new(timeout))
    }

    /// Like `typed`, with explicit options. Feature `typed`.
    #[must_use]
    pub fn typed_with<T: IndexedApplication>(&self, options: SessionOptions) -> TypedClient<T> {
        TypedClient { sessions: self.session_pool_with(options), application: PhantomData }
    }
}

// Requests are encoded before the future is created, so the futures borrow no request and are
// `Send` for every application.
impl<T: IndexedApplication> TypedClient<T> {
    /// Sends a command, and retries until there is a reply or the timeout expires. The command is
    /// applied at most once. Dropping the future abandons the call, whose outcome is then unknown.
    ///
    /// # Errors
    /// [`TypedCallError`]. If it [`is_unknown`](TypedCallError::is_unknown), a second `call` could
    /// apply the command twice. Use a [`session`](Self::session) to be able to retry.
    pub fn call<'a>(
        &'a self,
        command: &T::Command,
    ) -> impl Future<Output = Result<T::Reply, TypedCallError>> + Send + use<'a, T> {
        let body = typed::command::<T>(command);
        async move { decode::<T>(self.sessions.call(body?).await) }
    }

    /// Sends a linearizable query. It needs no session: see [`Client::read`].
    ///
    /// # Errors
    /// [`TypedCallError`]. A query can always be sent again.
    pub fn read<'a>(
        &'a self,
        query: &T::Query,
    ) -> impl Future<Output = Result<T::Reply, TypedCallError>> + Send + use<'a, T> {
        let body = typed::query::<T>(query);
        async move { decode::<T>(self.sessions.read(body?).await) }
    }

    /// Borrows a session, which returns to the client when it is dropped.
    ///
    /// # Errors
    /// [`SessionError`], if no session is idle and a new one cannot be opened.
    pub async fn session(&self) -> Result<TypedSession<T>, SessionError> {
        Ok(TypedSession {
            session: self.sessions.session().await?,
            last_command: None,
            application: PhantomData,
        })
    }
}

impl<T: IndexedApplication> TypedSession<T> {
    /// Like [`TypedClient::call`]. After an unknown outcome, or after dropping the future, use
    /// [`repeat`](Self::repeat).
    ///
    /// # Errors
    /// [`TypedCallError`].
    pub fn call<'a>(
        &'a mut self,
        command: &T::Command,
    ) -> impl Future<Output = Result<T::Reply, TypedCallError>> + Send + use<'a, T> {
        let body = typed::command::<T>(command);
        // Record the command now, because the future may be dropped before it is polled. If
        // encoding failed, `repeat` must not return the reply to the previous command.
        self.last_command = body.as_ref().ok().cloned();
        let call = body.map(|body| self.session.call(body));
        async move { decode::<T>(call?.await) }
    }

    /// Retries the last command. Returns its stored reply if it was already applied, and applies it
    /// otherwise.
    ///
    /// # Errors
    /// [`TypedCallError`].
    pub async fn repeat(&mut self) -> Result<T::Reply, TypedCallError> {
        let body = self.last_command.clone().ok_or(TypedCallError::NothingToRepeat)?;
        decode::<T>(self.session.repeat(body).await)
    }
}

fn decode<T: IndexedApplication>(
    response: Result<Bytes, SessionError>,
) -> Result<T::Reply, TypedCallError> {
    Ok(typed::reply::<T>(&response?)?)
}

// Deriving these would require the same traits of `T`.
impl<T> Clone for TypedClient<T> {
    fn clone(&self) -> Self {
        Self { sessions: self.sessions.clone(), application: PhantomData }
    }
}

impl<T> fmt::Debug for TypedClient<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedClient").field(&self.sessions).finish()
    }
}

impl<T> fmt::Debug for TypedSession<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedSession").field(&self.session).finish()
    }
}
