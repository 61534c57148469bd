//! The public interface of every database participant: a resource for its node, and a `Watch` for
//! operators.

/// Generates the public interface of `$resource`, which wraps a
/// [`Participation`](super::Participation) for `$dialect`.
macro_rules! public_api {
    ($resource:ident, $dialect:ty, $error:ty) => {
        /// An operator's view of a database. Cheap to clone.
        #[derive(Clone, Debug)]
        pub struct Watch(std::sync::Arc<$crate::extensions::database::Database<$dialect>>);

        const _: () = {
            use bytes::Bytes;
            use consensus_core::{
                contract::atomic_commit::{Event, Outcome, Request, Transaction},
                service::external::Resource,
            };
            use core::task::Waker;
            use std::{string::String, sync::Arc, vec::Vec};
            use $crate::extensions::database::{Prepared, Unsettled};

            impl Watch {
                /// Lists this participant's prepared transactions in the database.
                ///
                /// # Errors
                /// Fails if the database cannot be queried.
                pub async fn prepared(&self) -> Result<Vec<Prepared>, $error> {
                    self.0.list_own_prepared().await
                }

                /// Why a decided outcome cannot currently be applied. The participant retries until
                /// it succeeds.
                #[must_use]
                pub fn failure(&self) -> Option<String> {
                    self.0.failure()
                }

                /// Reports a problem in the application that does not stop transactions: a custom
                /// [`Resource`](consensus_core::service::external::Resource) wraps this one and
                /// does not forward every method. The advice is also logged.
                #[must_use]
                pub fn advice(&self) -> Option<&'static str> {
                    self.0.advice()
                }

                /// Lists the transactions whose outcome the database does not confirm, each with
                /// its remedy. Empty unless an operator finishes prepared transactions directly in
                /// the database, or a lagging standby or an older copy takes over.
                #[must_use]
                pub fn unsettled(&self) -> Vec<Unsettled> {
                    let unsettled = self.0.unsettled();
                    let unsettled = unsettled.iter();
                    unsettled
                        .map(|(transaction, discrepancy)| {
                            Unsettled::new(*transaction, *discrepancy)
                        })
                        .collect()
                }

                /// Settles an unsettled transaction with `outcome`, and returns whether it was
                /// unsettled. An operator must first inspect the transaction and, if necessary,
                /// redo or undo its work. From outside the process,
                /// [`Ask::DecideByHand`](consensus_core::service::external::Ask::DecideByHand) does
                /// the same.
                #[doc(alias = "heuristic")]
                #[must_use]
                pub fn settle(&self, transaction: Transaction, outcome: Outcome) -> bool {
                    self.0.settle_by_operator(transaction, outcome)
                }
            }

            impl $resource {
                /// Returns an operator's view of the database, which may outlive this resource.
                #[must_use]
                pub fn watch(&self) -> Watch {
                    Watch(Arc::clone(self.0.database()))
                }
            }

            impl Resource for $resource {
                fn woken_by(&mut self, waker: Waker) {
                    self.0.woken_by(waker);
                }

                fn tell(&mut self, event: Event) {
                    self.0.tell(event);
                }

                fn is_waiting(&self) -> bool {
                    self.0.is_waiting()
                }

                fn take(&mut self, requests: &mut Vec<Request>) {
                    self.0.take(requests);
                }

                fn checkpoint(&mut self) -> Bytes {
                    self.0.checkpoint()
                }

                fn restore(&mut self, state: Bytes) {
                    self.0.restore(state);
                }

                fn restore_failure(&self) -> Option<&str> {
                    self.0.restore_failure()
                }

                fn forbids_downgrade(&self) -> bool {
                    self.0.forbids_downgrade()
                }

                fn unsettled(&self) -> Vec<Transaction> {
                    self.0.unsettled()
                }

                fn settle(&mut self, transaction: Transaction, outcome: Outcome) -> bool {
                    self.0.settle(transaction, outcome)
                }
            }
        };
    };
}

pub(crate) use public_api;
