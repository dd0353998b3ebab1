package tier

import (
	"time"

	"github.com/kvtier/kvtier/tier/speed"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file keeps a slow device from being worse than a failed one. A fetch waits for a device when it
// promotes pages to it, and when it needs pages in RAM that have stayed only in HBM or below. Package
// speed judges the transfers in both directions against those of the other devices.
//
// An excluded device is bypassed like a failed one, and loses its copies. Unlike a disk, it holds
// little that no other level has.

// judgeDevicesLocked bypasses the devices that have failed or are too slow, restores those that have
// recovered, and starts their probes. It may release the lock.
func (h *Hierarchy) judgeDevicesLocked(now time.Time) {
	var working []*level
	var meters []*speed.Meter
	for _, l := range h.catalog.devices {
		if l.arena.Usage().State == storage.Bypass {
			*l.speed = speed.Meter{}
			h.bypassDeviceLocked(l)
		} else {
			working, meters = append(working, l), append(meters, l.speed)
		}
	}

	for _, i := range speed.Judge(now, meters) {
		h.probeLocked(h.scheduler.devices[working[i].device].Probe, meters[i])
	}

	for _, l := range working {
		switch {
		case l.speed.Excluded() && !l.bypassed:
			h.cfg.Logger.Warn("device is excluded", "device", l.device, "reason", l.speed.Problem())
			h.bypassDeviceLocked(l)
		case !l.speed.Excluded() && l.bypassed:
			h.cfg.Logger.Info("device is in use again", "device", l.device)
			l.bypassed = false
		}
	}
}

// bypassDeviceLocked ends the transfers of a device and hides its copies. It may release the lock.
func (h *Hierarchy) bypassDeviceLocked(l *level) {
	if l.bypassed {
		return
	}

	l.bypassed = true
	h.scheduler.abandonLaneLocked(h.scheduler.toDevice[l.device])
	h.scheduler.abandonLaneLocked(h.scheduler.fromDevice[l.device])
	h.eachBlockLocked(func(b *block) {
		if l.copyID(b) != 0 {
			h.catalog.hideDeviceCopy(l, b)
		}
	})
}

// DeviceSpeedProblem returns why one of Config.Devices is too slow, or "" if it is not.
func (h *Hierarchy) DeviceSpeedProblem(device int) string {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.catalog.devices[device].speed.Problem()
}
