package main

import (
	"bytes"
	"net"
	"runtime"
	"syscall"
	"time"
)

// Shorter delays use sleepPrecisely. It needs a thread for each connection, and on a busy machine,
// hundreds of them would add seconds to every round trip.
const minTimerDelay = 20 * time.Millisecond

// relay forwards TCP connections until it is killed. It adds latency without limiting throughput.
func relay(delay time.Duration, address, target string) {
	if delay < minTimerDelay {
		runtime.GOMAXPROCS(32) // a goroutine in sleepPrecisely occupies one, which would delay the others
	}
	listener := must(net.Listen("tcp", address))
	for {
		near := must(listener.Accept())
		go func() {
			far, err := net.Dial("tcp", target)
			if err != nil { // the member has not started yet
				near.Close()
				return
			}
			go forward(near, far, delay)
			forward(far, near, delay)
		}()
	}
}

func forward(source, target net.Conn, delay time.Duration) {
	type chunk struct {
		due  time.Time
		data []byte
	}
	inFlight := make(chan chunk, 1024)
	go func() {
		defer close(inFlight)
		buffer := make([]byte, 32<<10)
		for {
			n, err := source.Read(buffer)
			if err != nil {
				return
			}
			inFlight <- chunk{time.Now().Add(delay), bytes.Clone(buffer[:n])}
		}
	}()
	defer target.Close()
	for next := range inFlight {
		if delay < minTimerDelay {
			sleepPrecisely(next.due)
		} else {
			time.Sleep(time.Until(next.due))
		}
		target.Write(next.data) // if this fails, so does the read in the other direction
	}
}

// sleepPrecisely replaces time.Sleep, which takes at least a millisecond in an idle program.
func sleepPrecisely(due time.Time) {
	for wait := time.Until(due); wait > 0; wait = time.Until(due) {
		timeout := syscall.NsecToTimeval(int64(wait))
		syscall.Select(0, nil, nil, nil, &timeout) // a signal can end it early
	}
}
