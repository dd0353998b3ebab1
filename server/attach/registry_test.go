package attach

import (
	"errors"
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/auth"
)

// An attachment ID gives access to shared memory, so it works only for the user who attached.
func TestAttachmentIsHiddenFromOtherUsers(t *testing.T) {
	const ownerUID, otherUID = 1000, 1001
	attachment := &Attachment{id: ID{1}, caller: auth.Caller{UID: ownerUID}}
	r := &registry{byID: map[ID]*Attachment{attachment.id: attachment}}

	if got, err := r.findForUID(attachment.id, ownerUID); err != nil || got != attachment {
		t.Errorf("lookup by the owner = %p, %v; want the attachment", got, err)
	}
	if _, err := r.findForUID(attachment.id, otherUID); !errors.Is(err, paging.ErrUnknownAttachment) {
		t.Errorf("lookup by another user: got %v, want ErrUnknownAttachment", err)
	}
}
