// A sandbox's egress policy and egress log.

import { Badge, Button, Checkbox, Code, Stack, Text, Textarea } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { Globe } from 'lucide-react'
import { type ReactNode, useState } from 'react'

import { type EgressEvent, type EgressPolicy, type Sandbox, api, unwrap } from '../../../api/client'
import { Dialog, type FormValues } from '../../../components/Dialog'
import { ErrorAlert, useAction, useSubmit } from '../../../components/feedback'
import { Panel } from '../../../components/layout'
import { type Column, Listing } from '../../../components/Listing'
import { RelativeTime } from '../../../components/values'
import { type EventGroup, formatDestination, getAllowTarget, groupEvents } from './events'

const POLL_INTERVAL_MS = 2000

const pathOf = (sandbox: Sandbox): { params: { path: { sandboxIdOrName: string } } } => ({ params: { path: { sandboxIdOrName: sandbox.id } } })
const fetchPolicy = (sandbox: Sandbox): Promise<EgressPolicy> => unwrap(api.GET('/sandbox/{sandboxIdOrName}/egress-policy', pathOf(sandbox)))

async function updatePolicy(sandbox: Sandbox, change: (policy: EgressPolicy) => EgressPolicy): Promise<unknown> {
  const policy = await fetchPolicy(sandbox)
  return api.PUT('/sandbox/{sandboxIdOrName}/egress-policy', { ...pathOf(sandbox), body: { ...policy, ...change(policy) } })
}

async function addToAllowList(sandbox: Sandbox, target: string): Promise<unknown> {
  const { networkBlockAll, networkAllowList, domainAllowList } = await unwrap(api.GET('/sandbox/{sandboxIdOrName}', pathOf(sandbox)))
  // The lists have been removed since the event. A new list would block everything else.
  if (!networkBlockAll && !networkAllowList && !domainAllowList) return
  // `networkBlockAll` overrides the lists, and lifting it must not restore their entries.
  const extend = (list: string | null | undefined, isTargetList: boolean): string => [!networkBlockAll && list, isTargetList && target].filter(Boolean).join(',')
  const isNetwork = target.includes('/')
  const body = { networkAllowList: extend(networkAllowList, isNetwork), domainAllowList: extend(domainAllowList, !isNetwork) }
  return api.POST('/sandbox/{sandboxIdOrName}/network-settings', { ...pathOf(sandbox), body })
}

export function Egress({ sandbox }: { sandbox: Sandbox }): ReactNode {
  return (
    <Stack>
      <Policy sandbox={sandbox} />
      <Log sandbox={sandbox} />
    </Stack>
  )
}

function Policy({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const { data: policy, error } = useQuery({ queryKey: ['egress', 'policy', sandbox.id], queryFn: () => fetchPolicy(sandbox) })
  const save = useSubmit(
    ({ rules = '', deny, log }: FormValues) =>
      updatePolicy(sandbox, () => ({ rules: rules.split('\n').filter((rule) => rule.trim()), default: deny ? 'deny' : 'allow', log: Boolean(log) })),
    'egress',
  )
  if (!policy) return <ErrorAlert error={error} />
  const { rules = [], default: defaultAction = 'allow' } = policy
  return (
    <Panel
      title="Egress policy"
      description="The first matching rule decides. The organization’s policy and the sandbox’s allow lists also apply."
      actions={
        <Dialog label="Edit policy" submitLabel="Save" variant="default" size="compact-sm" onSubmit={save}>
          <Textarea name="rules" label="Rules" description="One rule per line." placeholder="allow GET example.org/docs/**" rows={8} defaultValue={rules.join('\n')} data-autofocus />
          <Checkbox name="deny" label="Deny traffic that matches no rule" defaultChecked={defaultAction === 'deny'} />
          <Checkbox name="log" label="Keep an egress log" defaultChecked={policy.log} />
        </Dialog>
      }
    >
      <Code block>{[...rules, `default ${defaultAction}`].join('\n')}</Code>
    </Panel>
  )
}

function Log({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const [isDeniedOnly, setDeniedOnly] = useState(false)
  const { data: log, error } = useQuery({
    queryKey: ['egress', 'log', sandbox.id],
    queryFn: () => unwrap(api.GET('/sandbox/{sandboxIdOrName}/egress-log', pathOf(sandbox))),
    refetchInterval: POLL_INTERVAL_MS,
  })
  const enable = useAction(() => updatePolicy(sandbox, () => ({ log: true })), 'egress')
  const columns: Column<EventGroup>[] = [
    { name: 'Result', render: (row) => <Badge variant="light" miw="max-content" color={row.action === 'deny' ? 'red' : 'green'}>{row.action === 'deny' ? 'Denied' : 'Allowed'}</Badge> },
    { name: 'Protocol', render: (row) => row.protocol.toUpperCase() },
    { name: 'Destination', render: (row) => <Text style={{ overflowWrap: 'anywhere' }}>{formatDestination(row)}</Text> },
    { name: 'Rule', render: (row) => <Text style={{ overflowWrap: 'anywhere' }}>{row.source}: {row.rule}</Text> },
    { name: 'Count', align: 'right', render: (row) => row.count },
    { name: 'Last seen', render: (row) => <RelativeTime timestamp={new Date(row.timeUs / 1000).toISOString()} /> },
    { name: '', render: (row) => <AllowButton sandbox={sandbox} event={row} /> },
  ]
  return (
    <Listing
      title="Egress log"
      order={3}
      description={log?.truncated ? 'Older events have been overwritten.' : undefined}
      emptyMessage={log?.enabled ? 'No matching traffic yet.' : 'The egress log is off. Turn it on to see DNS lookups and outbound connections.'}
      EmptyIcon={Globe}
      rows={log && groupEvents(log.events.filter((event) => !isDeniedOnly || event.action === 'deny'))}
      error={error}
      columns={columns}
      getRowKey={(row) => row.key}
      actions={
        log?.enabled === false ? (
          <Button size="compact-sm" loading={enable.isPending} onClick={() => enable.mutate()}>
            Turn on
          </Button>
        ) : (
          <Checkbox label="Denied only" checked={isDeniedOnly} onChange={(event) => setDeniedOnly(event.currentTarget.checked)} />
        )
      }
    />
  )
}

function AllowButton({ sandbox, event }: { sandbox: Sandbox; event: EgressEvent }): ReactNode {
  const allow = useAction(
    (target: string) =>
      event.source === 'allowlist' ? addToAllowList(sandbox, target) : updatePolicy(sandbox, ({ rules = [] }) => ({ rules: [...new Set([`allow ${target}`, ...rules])] })),
    'egress',
    'sandboxes',
  )
  const target = getAllowTarget(event)
  if (!target) return null
  if (allow.isSuccess) return <Text c="dimmed">Rule added</Text>
  return (
    <Button size="compact-sm" variant="default" aria-label={`Allow ${target}`} loading={allow.isPending} onClick={() => allow.mutate(target)}>
      Allow
    </Button>
  )
}
