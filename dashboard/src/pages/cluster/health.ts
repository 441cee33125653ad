// Derives the topology and the warnings from the cluster's status.

import type { Cluster, ClusterGroup, ClusterNode, Replication } from '../../api/client'
import { pluralize } from '../../format'

export interface Region {
  name: string
  nodes: ClusterNode[]
  /** Missing if the region did not report its status. */
  group?: ClusterGroup
}

export interface Warning {
  severity: 'critical' | 'warning'
  title: string
  advice: string
  /** The page of the manual that explains the remedy. */
  page: string
}

const FAILOVER_NODES_MIN = 3

export const isUp = ({ health }: ClusterNode): boolean => health === 'ready' || health === 'cordoned'

export function getRegions({ nodes, groups }: Cluster): Region[] {
  return [...new Set(nodes.map(({ region }) => region))].sort().map((name) => ({
    name,
    nodes: nodes.filter(({ region }) => region === name).sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true })),
    group: groups.find((group) => group.name === `region/${name}`),
  }))
}

/** Returns how many more voters can fail before the group loses quorum. It is negative if quorum is lost. */
export function faultTolerance({ voters }: ClusterGroup, nodes: ClusterNode[]): number {
  const quorum = Math.floor(voters.length / 2) + 1
  return nodes.filter((node) => voters.includes(node.id) && isUp(node)).length - quorum
}

/** Lists the warnings, critical ones first. */
export function getWarnings(cluster: Cluster, replication?: Replication): Warning[] {
  const warnings = [
    ...clusterWarnings(cluster),
    ...getRegions(cluster).flatMap((region) => regionWarning(region) ?? []),
    ...cluster.nodes.flatMap((node) => nodeWarning(node) ?? []),
    ...(replication ? replicationWarnings(replication) : []),
  ]
  return warnings.sort((a, b) => Number(b.severity === 'critical') - Number(a.severity === 'critical'))
}

const critical = (title: string, advice: string, page: string): Warning => ({ severity: 'critical', title, advice, page })
const warning = (title: string, advice: string, page: string): Warning => ({ severity: 'warning', title, advice, page })

function* clusterWarnings({ groups, nodes, held: isUpgradeHeld, caAwaits: caPendingNodes }: Cluster): Generator<Warning> {
  const group = groups.find(({ name }) => name === 'cluster')
  if (group && (!group.leader || faultTolerance(group, nodes) < 0)) {
    yield critical('The cluster has no quorum', 'Keys, snapshots and members cannot change until most voters are back.', 'quorum')
  }
  if (isUpgradeHeld) yield warning('An upgrade hold is active', 'New features stay disabled until the hold is released.', 'upgrade')
  if (caPendingNodes?.length) yield warning('A CA rotation is in progress', `It is waiting for ${caPendingNodes.join(', ')}.`, 'key-rotation')
}

function regionWarning({ name, nodes, group }: Region): Warning | undefined {
  if (!group) return critical(`Region ${name} is unreachable`, 'Check its nodes and the network between the regions.', 'troubleshooting')
  const tolerance = faultTolerance(group, nodes)
  if (!group.leader || tolerance < 0) return critical(`Region ${name} has no quorum`, 'It rejects writes until most voters are back.', 'quorum')
  const readyCount = nodes.filter(({ health }) => health === 'ready').length
  if (!readyCount) return critical(`Region ${name} accepts no new sandboxes`, 'Uncordon or add a node.', 'maintenance')
  const title = `Region ${name} cannot survive a node failure`
  if (nodes.length < FAILOVER_NODES_MIN) return warning(title, `Add ${pluralize(FAILOVER_NODES_MIN - nodes.length, 'node')} to enable failover.`, 'failover')
  if (tolerance === 0) return warning(title, 'Losing another voter would end its quorum.', 'failover')
  if (readyCount === 1) return warning(title, 'Only one node accepts sandboxes. Uncordon or add a node.', 'maintenance')
  return undefined
}

function nodeWarning({ name, health, load }: ClusterNode): Warning | undefined {
  if (health === 'down') return critical(`Node ${name} is down`, 'Restart the node, or remove it if it is permanently lost.', 'maintenance')
  return load?.fault ? warning(`Node ${name} accepts no new sandboxes`, `Reason: ${load.fault}.`, 'troubleshooting') : undefined
}

function* replicationWarnings({ unavailable, underReplicated }: Replication): Generator<Warning> {
  if (unavailable) yield critical(`${pluralize(unavailable, 'object has', 'objects have')} no reachable replica`, 'Bring back the missing nodes.', 'durability')
  const repairable = underReplicated - unavailable
  if (repairable) yield warning(`${pluralize(repairable, 'object is', 'objects are')} under-replicated`, 'Repair is automatic if enough nodes are up.', 'durability')
}
