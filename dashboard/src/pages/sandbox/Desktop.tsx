import { Button, Group, Stack, Text } from '@mantine/core'
import { type ReactNode, useState } from 'react'

import { type Sandbox, signedLink, toolbox } from '../../api/client'
import { useAction } from '../../components/feedback'

const NOVNC_PORT = 6080
const LINK_SECONDS = 3600

/** The viewer is untrusted sandbox content, so it runs in a frame with a separate origin. */
export function Desktop({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const [link, setLink] = useState<string>()
  const open = useAction(async () => {
    await toolbox(sandbox.id, '/computeruse/start', { method: 'POST' })
    setLink(await signedLink(sandbox.id, NOVNC_PORT, LINK_SECONDS))
  })
  return link ? (
    <iframe
      title={`Desktop of ${sandbox.name}`}
      src={new URL('/vnc.html?autoconnect=true&reconnect=true&resize=scale', link).href}
      sandbox="allow-scripts allow-same-origin"
      allow="fullscreen"
      referrerPolicy="no-referrer"
      style={{ width: '100%', height: '70vh', border: 0 }}
    />
  ) : (
    <Stack>
      <Text c="dimmed">Sandboxes created from the atoll-desktop snapshot have a desktop that you can share with an agent.</Text>
      <Group>
        <Button loading={open.isPending} onClick={() => open.mutate()}>
          Open desktop
        </Button>
      </Group>
    </Stack>
  )
}
