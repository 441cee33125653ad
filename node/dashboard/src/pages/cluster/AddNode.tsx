// Creates a join token and shows the command that uses it.

import { Anchor, Autocomplete, Button, Modal, Stack, Text } from '@mantine/core'
import { useDisclosure } from '@mantine/hooks'
import { useMutation } from '@tanstack/react-query'
import { type FormEvent, type ReactNode, useState } from 'react'

import { api, unwrap } from '../../api/client'
import { useCluster } from '../../api/cluster'
import { CodeBlock } from '../../components/CodeBlock'
import { ErrorAlert } from '../../components/feedback'
import { RelativeTime } from '../../components/values'

const TOKEN_TTL_SECONDS = 3_600
/** From this feature version on, a token contains the addresses of its peers. */
const TOKEN_PEERS_VERSION = 20
const REGION_NAME_PATTERN = /^[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?$/

export function AddNode(): ReactNode {
  const [opened, { open, close }] = useDisclosure(false)
  return (
    <>
      <Button onClick={open}>Add node</Button>
      <Modal opened={opened} onClose={close} title="Add node" size="lg" closeOnClickOutside={false}>
        <JoinForm />
      </Modal>
    </>
  )
}

function JoinForm(): ReactNode {
  const { nodes = [], version = 0 } = useCluster().data ?? {}
  const servingNode = nodes.find((node) => node.self)
  const peerOption = servingNode && version < TOKEN_PEERS_VERSION ? ` --peer ${servingNode.mesh}` : ''
  const [initialNodes] = useState(nodes)
  const [region, setRegion] = useState(servingNode?.region ?? '')
  const createToken = useMutation({ mutationFn: () => unwrap(api.POST('/cluster/tokens', { body: { uses: 1, ttlSeconds: TOKEN_TTL_SECONDS } })), gcTime: 0 })
  const joinedNode = nodes.find((node) => !initialNodes.some(({ id }) => id === node.id))
  const isValid = REGION_NAME_PATTERN.test(region)
  const handleSubmit = (event: FormEvent): void => {
    event.preventDefault()
    createToken.mutate()
  }
  return createToken.data ? (
    <Stack gap="sm">
      <Text>
        Copy this release’s <Anchor href="/docs/install" target="_blank">installer</Anchor> to the new machine, and run this command there:
      </Text>
      <CodeBlock text={`sudo sh install.sh join${peerOption} --token ${createToken.data.token} --region ${region}`} />
      <Text c="dimmed">
        Keep the token secret. It admits one node and expires <RelativeTime timestamp={createToken.data.expiresAt} />.
      </Text>
      <Text role="status" fw={500} c={joinedNode ? 'teal' : undefined}>
        {joinedNode ? `${joinedNode.name} has joined ${joinedNode.region}.` : 'Waiting for the node to join…'}
      </Text>
    </Stack>
  ) : (
    <form onSubmit={handleSubmit}>
      <Stack>
        <Autocomplete
          label="Region"
          description="A new name creates a region."
          data={[...new Set(nodes.map((node) => node.region))].sort()}
          filter={({ options }) => options}
          value={region}
          onChange={setRegion}
          disabled={createToken.isPending}
          error={isValid ? undefined : 'Use 1 to 32 lowercase letters, digits and hyphens.'}
        />
        <ErrorAlert error={createToken.error} />
        <Button type="submit" ml="auto" disabled={!isValid} loading={createToken.isPending}>
          Create join command
        </Button>
      </Stack>
    </form>
  )
}
