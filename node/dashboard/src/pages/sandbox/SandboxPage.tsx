import { Alert, Anchor, Breadcrumbs, Button, Group, Stack, Tabs, Text, TextInput, Title } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { Box } from 'lucide-react'
import { type ReactNode, Suspense, lazy } from 'react'
import { Link, useNavigate, useParams } from 'react-router'

import { type Sandbox, api, unwrap } from '../../api/client'
import { Dialog } from '../../components/Dialog'
import { ConfirmButton, ErrorAlert, useAction } from '../../components/feedback'
import { EmptyState, Loading } from '../../components/layout'
import { useNavigateIfMounted } from '../../components/hooks'
import { SandboxStateBadge } from '../../components/values'
import { shortName } from '../../format'
import { ACTIONS, type ActionName, getTransitions } from '../sandboxes/actions'
import { SANDBOX_POLL_MS } from '../sandboxes/list'
import { Checkpoints } from './checkpoints/Checkpoints'
import { Desktop } from './Desktop'
import { Egress } from './egress/Egress'
import { Events } from './Events'
import { Files } from './files/Files'
import { ForkDialog } from './ForkDialog'
import { Logs } from './Logs'
import { Overview } from './Overview'
import { Services } from './Services'
import { LabelsDialog, ResizeDialog } from './SettingsDialogs'
import { Usage } from './Usage'

// The terminal is loaded lazily, because it is as large as the rest of the bundle.
const Terminal = lazy(() => import('./Terminal'))

const TABS: Record<string, { name: string; render: (sandbox: Sandbox) => ReactNode }> = {
  overview: { name: 'Overview', render: (sandbox) => <Overview sandbox={sandbox} /> },
  terminal: { name: 'Terminal', render: (sandbox) => <Terminal sandbox={sandbox} /> },
  files: { name: 'Files', render: (sandbox) => <Files sandbox={sandbox} /> },
  services: { name: 'Services', render: (sandbox) => <Services sandbox={sandbox} /> },
  checkpoints: { name: 'Checkpoints', render: (sandbox) => <Checkpoints sandbox={sandbox} /> },
  events: { name: 'Events', render: (sandbox) => <Events sandbox={sandbox} /> },
  logs: { name: 'Logs', render: (sandbox) => <Logs sandbox={sandbox} /> },
  egress: { name: 'Egress', render: (sandbox) => <Egress sandbox={sandbox} /> },
  desktop: { name: 'Desktop', render: (sandbox) => <Desktop sandbox={sandbox} /> },
  usage: { name: 'Usage', render: (sandbox) => <Usage sandbox={sandbox} /> },
}

export function SandboxPage(): ReactNode {
  const { id = '', view = 'overview' } = useParams()
  const navigate = useNavigate()
  const { data: sandbox, error } = useQuery({
    queryKey: ['sandboxes', 'one', id],
    queryFn: () => unwrap(api.GET('/sandbox/{sandboxIdOrName}', { params: { path: { sandboxIdOrName: id } } })),
    refetchInterval: SANDBOX_POLL_MS,
  })
  // A sandbox keeps running while its disk is captured.
  const isRunning = sandbox?.desiredState === 'started' && ['started', 'snapshotting', 'forking', 'resizing'].includes(sandbox.state)
  return (
    <Stack>
      <Breadcrumbs>
        <Anchor component={Link} to="/sandboxes">
          Sandboxes
        </Anchor>
        <Text truncate maw="60%">{shortName(sandbox?.name ?? id)}</Text>
      </Breadcrumbs>
      <ErrorAlert error={error} />
      {sandbox ? (
        <>
          <Group justify="space-between">
            <Group>
              <Title order={2} style={{ overflowWrap: 'anywhere' }}>{sandbox.name}</Title>
              <SandboxStateBadge sandbox={sandbox} />
            </Group>
            <Actions sandbox={sandbox} />
          </Group>
          <ErrorAlert error={sandbox.errorReason} />
          {sandbox.backupErrorReason ? (
            <Alert color="red" title="The disk cannot be saved" style={{ overflowWrap: 'anywhere' }}>
              Recent changes exist on one node only. Reason: {sandbox.backupErrorReason}
            </Alert>
          ) : null}
          <Tabs value={view} onChange={(tab) => void navigate(`/sandboxes/${id}/${tab}`)} keepMounted={false}>
            <Tabs.List>
              {Object.entries(TABS).map(([path, { name }]) => (
                <Tabs.Tab key={path} value={path} px={{ base: 6, sm: 'md' }} fz={{ base: 13, sm: 'sm' }}>
                  {name}
                </Tabs.Tab>
              ))}
            </Tabs.List>
            {Object.entries(TABS).map(([path, { render }]) => (
              <Tabs.Panel key={path} value={path} pt="md">
                {isRunning || ['overview', 'checkpoints', 'events', 'egress'].includes(path) ? (
                  <Suspense fallback={<Loading />}>{render(sandbox)}</Suspense>
                ) : (
                  <EmptyState Icon={Box}>
                    The sandbox is {sandbox.state.replaceAll('_', ' ')}.{' '}
                    {getTransitions(sandbox).includes('Start') ? 'Start it to use this tab.' : 'This tab is available only while it is running.'}
                  </EmptyState>
                )}
              </Tabs.Panel>
            ))}
          </Tabs>
        </>
      ) : error ? null : (
        <Loading />
      )}
    </Stack>
  )
}

function Actions({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const navigateIfMounted = useNavigateIfMounted()
  const params = { params: { path: { sandboxIdOrName: sandbox.id } } }
  const transition = useAction((name: ActionName) => ACTIONS[name].run(sandbox.id), 'sandboxes')
  const remove = useAction(async () => {
    await ACTIONS.Delete.run(sandbox.id)
    navigateIfMounted('/sandboxes')
  }, 'sandboxes')
  const createSnapshot = async ({ name = '' }: Record<string, string>): Promise<void> => {
    await api.POST('/sandbox/{sandboxIdOrName}/snapshot', { ...params, body: { name } })
    navigateIfMounted('/snapshots')
  }
  return (
    <Group gap="xs">
      {getTransitions(sandbox).map((name) => (
        <Button key={name} size="compact-sm" variant="default" loading={transition.isPending && transition.variables === name} onClick={() => transition.mutate(name)}>
          {name}
        </Button>
      ))}
      <ResizeDialog sandbox={sandbox} />
      <LabelsDialog sandbox={sandbox} />
      <ForkDialog sandbox={sandbox} />
      <Dialog label="Snapshot" submitLabel="Create" variant="default" size="compact-sm" onSubmit={createSnapshot}>
        <TextInput name="name" label="Name" description="Sandboxes created from the snapshot start with this sandbox’s files." required data-autofocus />
      </Dialog>
      <ConfirmButton
        label="Delete"
        message={`This permanently deletes ${sandbox.name} and its files.`}
        loading={remove.isPending}
        onConfirm={() => remove.mutate()}
      />
    </Group>
  )
}
