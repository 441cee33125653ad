import { Group, NativeSelect } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { api, unwrap } from '../../api/client'
import { actionLabel, targetTypeLabel } from './labels'

/** The audit log filter. An empty string matches every value. */
export interface Filter {
  targetType: string
  action: string
}

interface FiltersProps {
  filter: Filter
  onChange: (filter: Filter) => void
}

/** Dropdowns that filter the audit log by resource type and action. */
export function Filters({ filter: { targetType, action }, onChange }: FiltersProps): ReactNode {
  const { data: targets = [] } = useQuery({
    queryKey: ['audit-scenarios'],
    queryFn: async () => (await unwrap(api.GET('/audit/scenarios'))).targets,
    staleTime: Infinity,
    refetchInterval: false,
  })
  const getActions = (type: string): string[] => {
    const matchingTargets = targets.filter((target) => type === '' || target.targetType === type)
    return [...new Set(matchingTargets.flatMap(({ actions }) => actions))].sort()
  }
  const handleTypeChange = (type: string): void => onChange({ targetType: type, action: getActions(type).includes(action) ? action : '' })
  return (
    <Group grow maw={480}>
      <NativeSelect
        label="Resource type"
        value={targetType}
        onChange={(event) => handleTypeChange(event.currentTarget.value)}
        data={[{ value: '', label: 'All' }, ...targets.map((target) => ({ value: target.targetType, label: targetTypeLabel(target.targetType) }))]}
      />
      <NativeSelect
        label="Action"
        value={action}
        onChange={(event) => onChange({ targetType, action: event.currentTarget.value })}
        data={[{ value: '', label: 'All' }, ...getActions(targetType).map((name) => ({ value: name, label: actionLabel(name) }))]}
      />
    </Group>
  )
}
