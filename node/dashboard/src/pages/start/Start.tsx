import { Anchor, Button, Code, Stack, Tabs, Text } from '@mantine/core'
import { SquareTerminal } from 'lucide-react'
import { type ReactNode, Suspense, lazy } from 'react'
import { Link } from 'react-router'

import { type Sandbox, api, unwrap } from '../../api/client'
import { CodeBlock } from '../../components/CodeBlock'
import { useAction } from '../../components/feedback'
import { Heading, Panel } from '../../components/layout'
import { useNavigateIfMounted } from '../../components/hooks'
import { getApiKey } from '../../session'
import { EXAMPLES, type Example } from './examples'

const Highlighted = lazy(() => import('../../code/Highlighted'))

const API_URL = `${window.location.origin}/api`

export function Start(): ReactNode {
  const navigateIfMounted = useNavigateIfMounted()
  const create = useAction(async () => {
    const sandbox = await unwrap<Sandbox>(api.POST('/sandbox', { body: {} }))
    navigateIfMounted(`/sandboxes/${sandbox.id}/terminal`)
  }, 'sandboxes')
  const apiKeyHint = getApiKey() ? (
    'Your API key is hidden here, and the copy button includes it.'
  ) : (
    <>
      Replace YOUR_API_KEY with <Anchor component={Link} to="/keys">a new key</Anchor>.
    </>
  )
  return (
    <Stack maw={860}>
      <Heading title="Get started" description="A sandbox is an isolated Linux environment for running untrusted code." />
      <Panel title="From the browser" description="Create a sandbox with the default settings.">
        <Button w="fit-content" leftSection={<SquareTerminal size={16} />} onClick={() => create.mutate()} loading={create.isPending}>
          Create and open a terminal
        </Button>
      </Panel>
      <Panel title="From your own code" description={<>The Daytona SDKs work unmodified. {apiKeyHint}</>}>
        {window.location.protocol === 'https:' ? <TrustStep /> : null}
        <Tabs defaultValue="0" keepMounted={false}>
          <Tabs.List>
            {EXAMPLES.map(({ name }, index) => (
              <Tabs.Tab key={name} value={String(index)}>
                {name}
              </Tabs.Tab>
            ))}
          </Tabs.List>
          {EXAMPLES.map((example, index) => (
            <Tabs.Panel key={example.name} value={String(index)} pt="md">
              <Steps example={example} />
            </Tabs.Panel>
          ))}
        </Tabs>
      </Panel>
      <Text c="dimmed">
        Next, read how to{' '}
        <Anchor href="/docs/run-code">run code</Anchor> or <Anchor href="/docs/mcp">connect an agent</Anchor>, or browse the{' '}
        <Anchor href="/docs/rest-api">REST API reference</Anchor>.
      </Text>
    </Stack>
  )
}

function TrustStep(): ReactNode {
  return (
    <Stack gap="xs" mb="md">
      <Text>
        Unless the cluster has a public certificate, first <Anchor href="/docs/tls">trust its CA</Anchor> in your shell:
      </Text>
      <CodeBlock text={`atoll login ${window.location.origin}\neval "$(atoll env)"`} />
    </Stack>
  )
}

function Steps({ example: { install, fileName, runner, code } }: { example: Example }): ReactNode {
  const key = getApiKey()
  const maskedCode = code(API_URL, key ? `dtn_••••••••${key.slice(-3)}` : 'YOUR_API_KEY')
  return (
    <Stack gap="xs">
      {install ? (
        <>
          <Text>Install the SDK:</Text>
          <CodeBlock text={install} />
        </>
      ) : null}
      {runner ? (
        <Text mt="xs">
          Save this file and run <Code>{`${runner} ${fileName}`}</Code>:
        </Text>
      ) : (
        <Text>
          <Anchor href="/docs/install">Install Atoll</Anchor> and run:
        </Text>
      )}
      <CodeBlock text={key ? code(API_URL, key) : maskedCode}>
        <Suspense fallback={maskedCode}>
          <Highlighted code={maskedCode} fileName={fileName} />
        </Suspense>
      </CodeBlock>
    </Stack>
  )
}
