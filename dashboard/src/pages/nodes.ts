import { type UseQueryResult, useQuery } from '@tanstack/react-query'
import { useCallback } from 'react'

import { type Cluster, api, got } from '../api/client'

const CLUSTER = { queryKey: ['cluster'], queryFn: () => got(api.GET('/cluster')) }

export function useCluster(): UseQueryResult<Cluster> {
  return useQuery({ ...CLUSTER, refetchInterval: 2_000 })
}

const namesOf = (cluster: Cluster): Record<string, string> => Object.fromEntries(cluster.nodes.map((node) => [node.id, node.name]))

/** Nodes are known by their ids in the API, and by their names to people. The function stays the same while the names do. */
export function useNodeNames(): (id: string) => string {
  const { data: names } = useQuery({ ...CLUSTER, select: namesOf })
  return useCallback((id) => names?.[id] ?? id, [names])
}

export function useRegions(): string[] {
  const { data } = useQuery({ queryKey: ['regions'], queryFn: () => got(api.GET('/regions')) })
  return data?.map((region) => region.id) ?? []
}
