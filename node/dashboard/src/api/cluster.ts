import { type UseQueryResult, useQuery } from '@tanstack/react-query'
import { useCallback, useMemo } from 'react'

import { type Cluster, type Replication, api, unwrap } from './client'

export const clusterQuery = { queryKey: ['cluster'], queryFn: () => unwrap(api.GET('/cluster')) }

/** Replication is polled rarely, because each check visits every stored object. */
const REPLICATION_POLL_MS = 60_000

/** Polls the cluster's status. While that fails, the last known nodes remain, with unknown health. */
export function useCluster(refetchInterval = 15_000): { data?: Cluster; error: Error | null } {
  const { data, error, isPaused } = useQuery({ ...clusterQuery, refetchInterval })
  const isStale = error !== null || isPaused
  const cluster = useMemo(() => (data && isStale ? { ...data, nodes: data.nodes.map((node) => ({ ...node, health: 'unknown' as const })) } : data), [data, isStale])
  return { data: cluster, error }
}

/** The API reports the load of nodes only to cluster administrators. */
export const isAdministrator = (cluster: Cluster): boolean => cluster.nodes.some(({ load }) => load)

/** Checks the replicas periodically, and whenever the health of a node changes. */
export function useReplication(cluster: Cluster): UseQueryResult<Replication> {
  return useQuery({
    queryKey: ['replication', cluster.nodes.map(({ health }) => health)],
    queryFn: () => unwrap(api.GET('/cluster/replication')),
    enabled: isAdministrator(cluster),
    refetchInterval: REPLICATION_POLL_MS,
    staleTime: REPLICATION_POLL_MS,
  })
}

const selectNodeNames = (cluster: Cluster): Record<string, string> => Object.fromEntries(cluster.nodes.map((node) => [node.id, node.name]))

/** Returns a function that maps node IDs to names. Its identity changes only when the names do. */
export function useNodeNames(): (id: string) => string {
  const { data: names } = useQuery({ ...clusterQuery, select: selectNodeNames })
  return useCallback((id) => names?.[id] ?? id, [names])
}

export function useRegions(): string[] {
  const { data } = useQuery({ queryKey: ['regions'], queryFn: () => unwrap(api.GET('/regions')) })
  return data?.map((region) => region.id) ?? []
}
