//! The algorithm that a run tests. Runs reach it through [`Subject`], so that they are compiled once
//! for all algorithms.

use super::{
    chance::Chance,
    guarantees::GuaranteeChecker,
    options::WatchFactory,
    process::ServiceFactory,
    progress::Profile,
    run::draw_options,
    world::{AnyWorld, HookedWorld, World, WorldConfig},
};
use crate::{Algorithm, Contract, GroupId, Members, Timeouts, fault::FaultKind};
use alloc::{boxed::Box, format, string::String, vec::Vec};
use core::time::Duration;

/// The parameters of one world of a run.
pub(super) struct WorldPlan<'a> {
    pub(super) seed: u64,
    /// The initial members.
    pub(super) initial_members: &'a Members,
    /// All nodes.
    pub(super) members: Members,
    pub(super) config: WorldConfig,
    /// Set if the nodes share their machines with other groups.
    pub(super) group: Option<GroupId>,
}

/// The consequences of the options that a seed has drawn.
pub(super) struct DrawnOptions {
    /// The options as text.
    pub(super) options_text: String,
    /// [`Algorithm::outside`].
    pub(super) excluded_faults: &'static [FaultKind],
    /// [`Algorithm::harmful_after`].
    pub(super) harmful_after: Duration,
    /// [`Algorithm::timeouts`].
    pub(super) timeouts: Option<Timeouts>,
}

/// An algorithm with a test's overrides.
pub(super) trait Subject<'a> {
    fn contract(&self) -> Contract;

    /// [`Algorithm::EXPECTED`].
    fn expected_violations(&self) -> &'static [&'static str];

    /// Whether a test's service takes the place of the algorithm's own.
    fn has_test_service(&self) -> bool;

    /// Draws the options that the methods below use.
    fn draw(&mut self, seed: u64, initial_members: &Members) -> DrawnOptions;

    /// As [`draw`](Self::draw), for a run under pressure.
    fn draw_for_progress(&mut self, seed: u64, members: &Members) -> Result<Profile, String>;

    /// [`Algorithm::needed`].
    fn nodes_needed(&self, members: &Members) -> usize;

    /// A world whose nodes are all down. With `node_options_rng`, each node draws its own options from it.
    ///
    /// # Errors
    /// If the options are invalid for the initial members.
    fn create_world(
        &mut self,
        plan: WorldPlan<'_>,
        node_options_rng: Option<&mut Chance>,
    ) -> Result<Box<dyn AnyWorld + 'a>, String>;
}

/// The [`Subject`] for the algorithm `A`.
pub(super) struct TypedSubject<'a, A: Algorithm> {
    options: A::Options,
    /// Changes the options that the seed has drawn.
    adjust_options: &'a dyn Fn(&mut A::Options),
    pub(super) service_factory: Option<ServiceFactory<A>>,
    /// If set, hosts send liveness probes, and each protocol is passed to this function.
    pub(super) enable_quiescence: Option<fn(&mut A)>,
    /// Is called with each protocol before its start, without liveness probes.
    pub(super) before_start: Option<fn(&mut A)>,
    /// Returns the observer of a group's world.
    pub(super) watch: Option<WatchFactory<'a, A>>,
}

impl<'a, A: Algorithm> TypedSubject<'a, A> {
    pub(super) fn new(adjust_options: &'a dyn Fn(&mut A::Options)) -> Self {
        Self {
            options: A::Options::default(),
            adjust_options,
            service_factory: None,
            enable_quiescence: None,
            before_start: None,
            watch: None,
        }
    }
}

impl<'a, A: Algorithm + 'a> Subject<'a> for TypedSubject<'a, A> {
    fn contract(&self) -> Contract {
        A::CONTRACT
    }

    fn expected_violations(&self) -> &'static [&'static str] {
        A::EXPECTED
    }

    fn has_test_service(&self) -> bool {
        self.service_factory.is_some()
    }

    fn draw(&mut self, seed: u64, initial_members: &Members) -> DrawnOptions {
        self.options = draw_options::<A>(seed, initial_members);
        (self.adjust_options)(&mut self.options);
        DrawnOptions {
            options_text: format!("{:?}", self.options),
            excluded_faults: A::outside(&self.options),
            harmful_after: A::harmful_after(&self.options),
            timeouts: A::timeouts(&self.options),
        }
    }

    fn draw_for_progress(&mut self, seed: u64, members: &Members) -> Result<Profile, String> {
        let (options, profile) = Profile::draw::<A>(seed, members, self.adjust_options)?;
        self.options = options;
        Ok(profile)
    }

    fn nodes_needed(&self, members: &Members) -> usize {
        A::needed(&self.options, members)
    }

    fn create_world(
        &mut self,
        plan: WorldPlan<'_>,
        node_options_rng: Option<&mut Chance>,
    ) -> Result<Box<dyn AnyWorld + 'a>, String> {
        let (node_count, options) = (plan.members.count(), self.options.clone());
        let seed_and_members = (plan.seed, plan.members);
        let mut world = World::with_initial_members(
            plan.initial_members,
            seed_and_members,
            options,
            plan.config,
        )?;
        world.env.shares_machines = plan.group.is_some();
        world.env.guarantees = Some(GuaranteeChecker::default());
        world.before_start = self.before_start;
        if let Some(enable_quiescence) = self.enable_quiescence {
            world.host(enable_quiescence);
        }
        if let Some(rng) = node_options_rng {
            let mut options_by_node = Vec::new();
            for _ in 0..node_count {
                let mut node_options =
                    A::draw_for_node(&self.options, &mut |range| rng.within(range));
                (self.adjust_options)(&mut node_options);
                options_by_node.push(node_options);
            }
            world.set_node_options(options_by_node)?;
        }
        let mut world = Box::new(HookedWorld::new(world));
        world.hooks.service_factory = self.service_factory.take();
        let group = plan.group.unwrap_or_default();
        world.hooks.watch = self.watch.as_mut().map(|watch| watch(group));
        Ok(world)
    }
}
