import { Alert, Anchor, Stack, Text } from '@mantine/core'
import { OctagonAlert, TriangleAlert } from 'lucide-react'
import type { ReactNode } from 'react'

import type { Cluster } from '../../api/client'
import { useReplication } from '../../api/cluster'

const STYLES = {
  critical: { color: 'red', icon: <OctagonAlert size={16} /> },
  warning: { color: 'orange', icon: <TriangleAlert size={16} /> },
}

export function Warnings({ cluster }: { cluster: Cluster }): ReactNode {
  const replication = useReplication(cluster).data
  const warnings = [...(cluster.warnings ?? []), ...(replication?.warnings ?? [])]
  warnings.sort((a, b) => Number(b.severity === 'critical') - Number(a.severity === 'critical'))
  if (!warnings.length) return null
  return (
    <Stack gap="xs">
      {warnings.map(({ severity, title, advice, page }) => (
        <Alert key={title} py="xs" role="status" {...STYLES[severity]}>
          <Text>
            <Text span fw={600}>
              {title}.
            </Text>{' '}
            {advice}{' '}
            <Anchor href={`/docs/${page}`} c="inherit">
              Read more
            </Anchor>
          </Text>
        </Alert>
      ))}
    </Stack>
  )
}
