//! An error with its code of the CSI specification.

use blkrepl_api::client::ClientError;
use blkrepl_api::{Refusal, RefusalKind};
pub(crate) use tonic::Code;

pub(crate) type Result<T> = std::result::Result<T, Fault>;

#[derive(Debug, thiserror::Error)]
#[error("{1}")]
pub(crate) struct Fault(pub Code, pub String);

/// Returns a [`Fault`] with this code and text, unless the condition holds.
macro_rules! require {
    ($condition:expr, $code:ident, $($text:tt)*) => {
        if !$condition {
            return Err($crate::fault::Fault($crate::fault::Code::$code, format!($($text)*)));
        }
    };
}
pub(crate) use require;

impl Fault {
    pub(crate) fn invalid(text: impl ToString) -> Self {
        Self(Code::InvalidArgument, text.to_string())
    }
}

/// `None` in place of the code `NotFound`.
pub(crate) fn found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Fault(Code::NotFound, _)) => Ok(None),
        other => other.map(Some),
    }
}

impl From<Refusal> for Fault {
    fn from(refusal: Refusal) -> Self {
        use RefusalKind as K;
        let code = match refusal.kind {
            K::NotFound => Code::NotFound,
            K::Exists => Code::AlreadyExists,
            K::Invalid => Code::InvalidArgument,
            K::InUse | K::Unsupported => Code::FailedPrecondition,
            K::NotInSync | K::NoQuorum | K::Unreachable | K::Uncertain => Code::Unavailable,
            K::Denied => Code::PermissionDenied,
            K::Overtaken => Code::Aborted,
            K::NoRoom => Code::ResourceExhausted,
            K::Failed => Code::Internal,
        };
        Self(code, refusal.text)
    }
}

impl From<ClientError> for Fault {
    fn from(error: ClientError) -> Self {
        Refusal::from(error).into()
    }
}

impl From<std::io::Error> for Fault {
    fn from(error: std::io::Error) -> Self {
        Self(Code::Internal, error.to_string())
    }
}
