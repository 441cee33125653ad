// Derives the topology from the cluster's status.

import type { Cluster, ClusterGroup, ClusterNode } from '../../api/client'

export interface Region {
  name: string
  nodes: ClusterNode[]
  /** Missing if the region did not report its status. */
  group?: ClusterGroup
}

export const isUp = ({ health }: ClusterNode): boolean => health === 'ready' || health === 'cordoned'

/** A value that a later release has added also counts as unknown. */
export const isUnknown = (node: ClusterNode): boolean => !isUp(node) && node.health !== 'down'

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
