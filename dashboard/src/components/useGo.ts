import { useEffect, useRef } from 'react'
import { useNavigate } from 'react-router'

/** Returns a function with which asynchronous work can check that this component is still mounted. */
export function useIsMounted(): () => boolean {
  const isMounted = useRef(false)
  useEffect(() => {
    isMounted.current = true
    return () => {
      isMounted.current = false
    }
  }, [])
  return () => isMounted.current
}

/** Returns a function that navigates only if this component is still mounted. */
export function useGo(): (path: string) => void {
  const navigate = useNavigate()
  const isMounted = useIsMounted()
  return (path) => {
    if (isMounted()) void navigate(path)
  }
}
