// A button that opens a form.

import { Button, Group, Modal, Stack } from '@mantine/core'
import { useDisclosure } from '@mantine/hooks'
import { type FormEvent, type ReactNode, useState } from 'react'

import { Failed } from './feedback'

interface DialogProps {
  label: string
  /** The dialog's title, if it differs from the button's label. */
  title?: string
  /** The label of the submit button. */
  action?: string
  /** Receives the non-empty form fields by name. */
  onSubmit: (fields: Record<string, string>) => Promise<unknown>
  children: ReactNode
  variant?: string
}

export function Dialog({ label, title = label, action = 'Create', onSubmit, children, variant = 'filled' }: DialogProps): ReactNode {
  const [opened, { open, close }] = useDisclosure(false)
  const [error, setError] = useState<unknown>()
  const [busy, setBusy] = useState(false)
  const submit = async (event: FormEvent<HTMLFormElement>): Promise<void> => {
    event.preventDefault()
    const given = [...new FormData(event.currentTarget)].filter(
      (field): field is [string, string] => typeof field[1] === 'string' && field[1] !== '',
    )
    setBusy(true)
    setError(undefined)
    try {
      await onSubmit(Object.fromEntries(given))
      close()
    } catch (failure) {
      setError(failure)
    } finally {
      setBusy(false)
    }
  }
  return (
    <>
      <Button size="compact-sm" variant={variant} onClick={open}>
        {label}
      </Button>
      <Modal opened={opened} onClose={close} title={title} size="lg" closeOnClickOutside={false}>
        <form onSubmit={(event) => void submit(event)}>
          <Stack>
            {children}
            <Failed error={error} />
            <Group justify="flex-end">
              <Button variant="default" onClick={close}>
                Cancel
              </Button>
              <Button type="submit" loading={busy}>
                {action}
              </Button>
            </Group>
          </Stack>
        </form>
      </Modal>
    </>
  )
}
