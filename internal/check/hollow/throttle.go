package hollow

import (
	"encoding/json"
	"log"
	"os"
	"os/signal"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

// rates are the speeds of the emulated devices, in bytes per second. One that is left out is unlimited.
type rates struct {
	Read  float64 `json:"read"`  // of each disk
	Write float64 `json:"write"` // of each disk, which does not read meanwhile
	Send  float64 `json:"send"`  // to all peers together
}

var (
	defaultRates  = rates{Read: 7e9}
	followedRates atomic.Pointer[rates]
	link          device
)

func currentRates() rates {
	if r := followedRates.Load(); r != nil {
		return *r
	}
	return defaultRates
}

// FollowRates makes each SIGUSR2 replace the devices' rates with those in a JSON file. It removes the file once
// they apply, and ends the process if the file is invalid.
func FollowRates(path string) {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, unix.SIGUSR2)
	go func() {
		for range signals {
			if err := takeRates(path); err != nil {
				log.Fatal(err)
			}
		}
	}()
}

func takeRates(path string) error {
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}

	var r rates
	if err := json.Unmarshal(text, &r); err != nil {
		return err
	}
	followedRates.Store(&r)
	return os.Remove(path)
}

// device runs one transfer at a time, in order of arrival. The zero value is idle.
type device struct {
	mu        sync.Mutex
	busyUntil time.Time
}

// enqueue adds a transfer, and returns the time until it ends.
func (d *device) enqueue(bytes int64, bytesPerSecond float64) time.Duration {
	if bytes == 0 || bytesPerSecond == 0 {
		return 0
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	if now := time.Now(); d.busyUntil.Before(now) {
		d.busyUntil = now
	}
	d.busyUntil = d.busyUntil.Add(time.Duration(float64(bytes) / bytesPerSecond * float64(time.Second)))
	return time.Until(d.busyUntil)
}

// Disk delays reads and writes as a disk would. The zero value is idle.
type Disk struct{ device }

// Read waits until bufs would have been filled.
func (d *Disk) Read(bufs [][]byte) { time.Sleep(d.enqueue(totalBytes(bufs), currentRates().Read)) }

// Write waits until bufs would have been written.
func (d *Disk) Write(bufs [][]byte) { time.Sleep(d.enqueue(totalBytes(bufs), currentRates().Write)) }

func totalBytes(bufs [][]byte) (bytes int64) {
	for _, b := range bufs {
		bytes += int64(len(b))
	}
	return bytes
}

// socketBuffer is how far a sender may be ahead of the link. Without it, the link would idle whenever the sender
// wakes up late.
const socketBuffer = 20 * time.Millisecond

// Send waits until the node's link would have taken that many page bytes.
func Send(bytes int64) { time.Sleep(link.enqueue(bytes, currentRates().Send) - socketBuffer) }
