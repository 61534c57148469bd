//! Adds, promotes and removes members. Each request may be repeated.

use crate::{
    Addresses, WalStore,
    network::{OPERATOR, call},
    parse_id, store_dir,
};
use raft::{
    ClusterId, DiskId, Member, MemberChange, Node, NodeError, NodeId, NodeOptions, Options, Store,
    StoreError as Error, Token,
};

/// Creates the store of node `id`, and adds that node as a learner.
pub(crate) async fn add(dir: &str, addresses: &Addresses, id: NodeId) -> Result<String, Error> {
    let address =
        addresses.get(&id).ok_or(format!("append the address of node {id} to the list"))?;
    let description = call(addresses, OPERATOR, "describe").await?;
    let (cluster, voters) = description.split_once(' ').ok_or("the response is malformed")?;
    let voters = voters.split(' ').map(parse_id).collect::<Result<Vec<_>, _>>()?;
    if voters.contains(&id) {
        return Err(format!("node {id} is a voter; give the new node an unused ID").into());
    }
    let mut options = NodeOptions::from(Options::default());
    options.cluster = cluster.parse().ok().map(ClusterId);
    let path = store_dir(dir, id);
    let store = if path.exists() { WalStore::open(path) } else { WalStore::create(path) }?;
    // An earlier attempt may have created the node.
    let node = match Node::try_open(id, store, options.clone()) {
        Ok(node) if node.committed_members().is_none() => node,
        Ok(_) => {
            return Err(
                format!("node {id} has been a member; give the new node an unused ID").into()
            );
        }
        Err(failure) if matches!(failure.error, NodeError::BlankStore) => {
            Node::join(id, &voters, failure.store, options)?
        }
        Err(failure) => return Err(failure.error.into()),
    };
    call(addresses, OPERATOR, &format!("add {id} {} {address}", node.member().disk.0)).await
}

/// Handles an operator's request. Returns the response, or `None` if an event will end the request.
pub(crate) fn on_request(
    node: &mut Node<impl Store>,
    token: Token,
    request: &str,
) -> Result<Option<String>, Error> {
    let is_leader = node.leader() == Some(node.id());
    let Some(members) = node.committed_members().filter(|_| is_leader) else {
        return Ok(Some("retry ".into()));
    };
    let voters = Vec::from_iter(members.voters.iter().map(|voter| voter.node));
    let (change, is_made) = match Vec::from_iter(request.split(' '))[..] {
        ["describe"] => {
            let cluster = node.cluster().map_or("none".into(), |cluster| cluster.0.to_string());
            let voters = Vec::from_iter(voters.iter().map(NodeId::to_string));
            return Ok(Some(format!("ok {cluster} {}", voters.join(" "))));
        }
        // Every node finds the address in `LogEvent::MembersChanged`.
        ["add", id, disk, address] => {
            let context = address.to_owned().into();
            let member = Member { node: parse_id(id)?, disk: DiskId(disk.parse()?), context };
            let is_made = members.find(member.node) == Some(&member);
            (MemberChange::AddLearner(member), is_made)
        }
        ["promote", id] if members.find(parse_id(id)?).is_none() => {
            return Err(format!("node {id} is not a member: `add` it first").into());
        }
        ["remove", id] if members.find(parse_id(id)?).is_none() => {
            return Ok(Some(format!("{}; node {id} is not a member", describe(node))));
        }
        ["remove", id] if voters == [parse_id(id)?] => {
            return Err(format!("node {id} is the only voter").into());
        }
        ["promote", id] => (MemberChange::Promote(parse_id(id)?), voters.contains(&parse_id(id)?)),
        ["remove", id] => (MemberChange::Remove(parse_id(id)?), false),
        _ => return Err("the request is malformed".into()),
    };
    if is_made {
        return Ok(Some(describe(node)));
    }
    node.change_members(token, [change]);
    Ok(None)
}

/// The response to a change that has been made.
pub(crate) fn describe(node: &Node<impl Store>) -> String {
    let Some(members) = node.committed_members() else {
        return "retry ".into();
    };
    let ids = |members: &[Member]| Vec::from_iter(members.iter().map(|member| member.node.0));
    format!("ok voters {:?}, learners {:?}", ids(&members.voters), ids(&members.learners))
}
