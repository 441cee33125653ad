import { Anchor, Button, Card, Code, Group, SimpleGrid, Stack, Switch, Table, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'
import { Link } from 'react-router'

import { type Sandbox, api, createSignedPreviewUrl, fetchToolbox, unwrap } from '../../api/client'
import { useNodeNames } from '../../api/cluster'
import { ErrorAlert, useAction } from '../../components/feedback'
import { Panel } from '../../components/layout'
import { RelativeTime } from '../../components/values'
import { formatNumber } from '../../format'
import { Forks } from './Forks'
import { Snapshots } from './Snapshots'
import { SshAccess } from './SshAccess'

/** The lifetime of the preview URLs that this page creates. */
const PREVIEW_URL_TTL_SECONDS = 3600

export function Overview({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const getNodeName = useNodeNames()
  const details: [string, ReactNode][] = [
    ['ID', <Code key="id">{sandbox.id}</Code>],
    ['Location', `${sandbox.target} / ${getNodeName(sandbox.runnerId ?? '')}`],
    ['Snapshot', sandbox.snapshot ?? '–'],
    ['Isolation', sandbox.isolation],
    ['Size', `${sandbox.cpu} CPU, ${sandbox.memory} GiB memory, ${sandbox.disk} GiB disk`],
    ['User', sandbox.user],
    ['Created', <RelativeTime key="made" timestamp={sandbox.createdAt} />],
    ['Last used', <RelativeTime key="used" timestamp={sandbox.lastActivityAt} />],
    ...(sandbox.awakeReason ? ([['Kept awake by', sandbox.awakeReason]] as [string, ReactNode][]) : []),
    ['Total usage', <TotalUsage key="use" sandbox={sandbox} />],
    ['Restore point', <RelativeTime key="copied" timestamp={sandbox.backupCreatedAt} />],
    ...(sandbox.lastTermination
      ? ([
          ['Last termination', <RelativeTime key="terminated" timestamp={sandbox.lastTermination.at} />],
          ['Termination reason', <Code key="reason">{sandbox.lastTermination.reason}</Code>],
        ] as [string, ReactNode][])
      : []),
    ...(sandbox.lastFailover
      ? ([
          ['Last failover', <RelativeTime key="failover" timestamp={sandbox.lastFailover.at} />],
          ['Restore point used', <RelativeTime key="restored" timestamp={sandbox.lastFailover.checkpointCreatedAt} />],
        ] as [string, ReactNode][])
      : []),
    ['Auto-stop after', sandbox.autoStopInterval ? `${sandbox.autoStopInterval} min` : 'Disabled'],
    ...(sandbox.parentId
      ? [['Forked from', <Anchor key="parent" component={Link} to={`/sandboxes/${sandbox.parentId}`}>{sandbox.parentId}</Anchor>] as [string, ReactNode]]
      : []),
    ['Labels', renderKeyValues(sandbox.labels)],
    ['Environment variables', renderKeyValues(sandbox.env)],
  ]
  return (
    <SimpleGrid cols={{ base: 1, lg: 2 }}>
      <Card p={0}>
        <Table variant="vertical" layout="fixed">
          <Table.Tbody>
            {details.map(([name, value]) => (
              <Table.Tr key={name}>
                <Table.Th w={{ base: 130, sm: 190 }}>{name}</Table.Th>
                <Table.Td style={{ overflowWrap: 'anywhere' }}>{value}</Table.Td>
              </Table.Tr>
            ))}
          </Table.Tbody>
        </Table>
      </Card>
      <Stack>
        {sandbox.state === 'started' ? <Ports sandbox={sandbox} /> : null}
        <SshAccess key={sandbox.id} sandbox={sandbox} />
        <Forks sandbox={sandbox} />
        <Snapshots sandbox={sandbox} />
      </Stack>
    </SimpleGrid>
  )
}

/** Shows the total usage since creation. */
function TotalUsage({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const path = { organizationId: sandbox.organizationId, sandboxId: sandbox.id }
  const { data: periods = [] } = useQuery({
    queryKey: ['use', sandbox.id, sandbox.state],
    queryFn: () => unwrap(api.GET('/organization/{organizationId}/sandbox/{sandboxId}/usage', { params: { path } })),
  })
  if (!periods.length) return '–'
  const formatHours = (getAmount: (period: (typeof periods)[number]) => number): string => {
    const sum = periods.reduce((total, period) => total + getAmount(period) * (Date.parse(period.endAt) - Date.parse(period.startAt)), 0)
    return formatNumber(sum / 3_600_000)
  }
  return `${formatHours((period) => period.cpu)} CPU-hours, ${formatHours((period) => period.ramGB)} GiB-hours of memory, ${formatHours((period) => period.diskGB)} of disk`
}

function renderKeyValues(record: Record<string, string>): ReactNode {
  const lines = Object.entries(record).map(([name, value]) => `${name}=${value}`)
  return lines.length ? <Text style={{ whiteSpace: 'pre-line' }}>{lines.join('\n')}</Text> : '–'
}

/** Lists the listening ports, each with a preview link. */
function Ports({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const { data, error } = useQuery({
    queryKey: ['ports', sandbox.id],
    queryFn: async () => (await (await fetchToolbox(sandbox.id, '/port')).json()) as { ports: number[] },
    refetchInterval: 5_000,
  })
  const openPreview = useAction(async (port: number) => {
    window.open(await createSignedPreviewUrl(sandbox.id, port, PREVIEW_URL_TTL_SECONDS), '_blank', 'noopener')
  })
  const setPublic = useAction(
    (isPublic: boolean) =>
      api.POST('/sandbox/{sandboxIdOrName}/public/{isPublic}', { params: { path: { sandboxIdOrName: sandbox.id, isPublic } } }),
    'sandboxes',
  )
  return (
    <Panel title="Ports">
      <ErrorAlert error={error} />
      <Group gap="xs">
        {data?.ports.map((port) => (
          <Button key={port} variant="default" size="compact-sm" onClick={() => openPreview.mutate(port)}>
            Open {port}
          </Button>
        ))}
        {data && !data.ports.length ? <Text c="dimmed">No listening ports.</Text> : null}
      </Group>
      <Switch
        label="Public: allow access without a credential"
        checked={sandbox.public}
        onChange={(event) => setPublic.mutate(event.currentTarget.checked)}
      />
    </Panel>
  )
}
