package rpc

import (
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/kvtier/kvtier/server/auth"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// rule defines the permission that a method requires, and the limit that its calls count against.
type rule struct {
	permission auth.Permission
	pool       pool
}

// pool identifies a limit on concurrent calls.
type pool uint8

const (
	callPool   pool = iota // max-calls-in-flight
	attachPool             // Attach streams, including those that have not sent their hello yet
	pingPool               // Ping checks liveness, so it must work on a busy node
	probePool              // health and reflection
	numPools
)

// rules has an entry for every method. A method without an entry is denied to all callers.
var rules = map[string]rule{
	"/kvtier.v1.PagesService/Attach":            {permission: auth.UsePages, pool: attachPool},
	"/kvtier.v1.PagesService/RegisterNamespace": {permission: auth.UsePages},
	"/kvtier.v1.PagesService/Lookup":            {permission: auth.UsePages},
	"/kvtier.v1.PagesService/AdmitLoad":         {permission: auth.UsePages},
	"/kvtier.v1.PagesService/ListSlots":         {permission: auth.UsePages},
	"/kvtier.v1.PagesService/Ping":              {permission: auth.UsePages, pool: pingPool},
	"/kvtier.v1.PagesService/Reserve":           {permission: auth.UsePages},
	"/kvtier.v1.PagesService/Commit":            {permission: auth.UsePages},
	"/kvtier.v1.PagesService/Abort":             {permission: auth.UsePages},
	"/kvtier.v1.PagesService/Prefetch":          {permission: auth.UsePages},
	"/kvtier.v1.PagesService/Cancel":            {permission: auth.UsePages},
	"/kvtier.v1.PagesService/Retain":            {permission: auth.UsePages},
	"/kvtier.v1.PagesService/Demote":            {permission: auth.UsePages},
	"/kvtier.v1.PagesService/Drop":              {permission: auth.UsePages},
	"/kvtier.v1.PagesService/ReadPages":         {permission: auth.UsePages},
	"/kvtier.v1.PagesService/WritePages":        {permission: auth.UsePages},
	"/kvtier.v1.PagesService/RegisterRegion":    {permission: auth.UsePages},

	"/kvtier.v1.ClusterService/Locate": {permission: auth.ReadTenant},

	"/kvtier.v1.SessionsService/OpenSession":     {permission: auth.WriteTenant},
	"/kvtier.v1.SessionsService/AppendSession":   {permission: auth.WriteTenant},
	"/kvtier.v1.SessionsService/GetSession":      {permission: auth.ReadTenant},
	"/kvtier.v1.SessionsService/ListSessions":    {permission: auth.ReadTenant},
	"/kvtier.v1.SessionsService/CloseSession":    {permission: auth.WriteTenant},
	"/kvtier.v1.SessionsService/MigrateSession":  {permission: auth.ReadTenant}, // WriteTenant unless it is a dry run
	"/kvtier.v1.SessionsService/CancelMigration": {permission: auth.WriteTenant},

	"/kvtier.v1.AdminService/GetStatus":       {permission: auth.ReadAdmin},
	"/kvtier.v1.AdminService/ListTiers":       {permission: auth.ReadAdmin},
	"/kvtier.v1.AdminService/ListBlocks":      {permission: auth.ReadAdmin},
	"/kvtier.v1.AdminService/GetBlock":        {permission: auth.ReadAdmin},
	"/kvtier.v1.AdminService/ListNodes":       {permission: auth.ReadAdmin},
	"/kvtier.v1.AdminService/InitCluster":     {permission: auth.WriteAdmin},
	"/kvtier.v1.AdminService/RemoveNode":      {permission: auth.WriteAdmin},
	"/kvtier.v1.AdminService/FinalizeUpgrade": {permission: auth.WriteAdmin},
	"/kvtier.v1.AdminService/GetHealth":       {permission: auth.ReadAdmin},
	"/kvtier.v1.AdminService/Explain":         {permission: auth.ReadAdmin},
	"/kvtier.v1.AdminService/ListMisses":      {permission: auth.ReadAdmin},
	"/kvtier.v1.AdminService/SaveSnapshot":    {permission: auth.ReadAdmin},
	"/kvtier.v1.AdminService/RestoreSnapshot": {permission: auth.WriteAdmin},
	"/kvtier.v1.AdminService/DrainNode":       {permission: auth.WriteAdmin},
	"/kvtier.v1.AdminService/UndrainNode":     {permission: auth.WriteAdmin},
	"/kvtier.v1.AdminService/PlanRebalance":   {permission: auth.ReadAdmin},
	"/kvtier.v1.AdminService/ApplyPlan":       {permission: auth.WriteAdmin},
	"/kvtier.v1.AdminService/GetPlan":         {permission: auth.ReadAdmin},
	"/kvtier.v1.AdminService/ListPlans":       {permission: auth.ReadAdmin},
	"/kvtier.v1.AdminService/CancelPlan":      {permission: auth.WriteAdmin},
	"/kvtier.v1.AdminService/ListAudit":       {permission: auth.ReadAdmin},
	"/kvtier.v1.AdminService/ListNamespaces":  {permission: auth.ReadAdmin},
	"/kvtier.v1.AdminService/ListTenants":     {permission: auth.ReadAdmin},
	"/kvtier.v1.AdminService/Purge":           {permission: auth.WriteAdmin},
	"/kvtier.v1.AdminService/GetPurgeStatus":  {permission: auth.ReadAdmin},
	"/kvtier.v1.AdminService/RecordTrace":     {permission: auth.WriteAdmin},
	"/kvtier.v1.AdminService/VerifyClaims":    {permission: auth.WriteAdmin},
	"/kvtier.v1.AdminService/ScrubPages":      {permission: auth.WriteAdmin},

	"/grpc.health.v1.Health/Check": {permission: auth.Public, pool: probePool},
	"/grpc.health.v1.Health/List":  {permission: auth.Public, pool: probePool},
	"/grpc.health.v1.Health/Watch": {permission: auth.Authenticated, pool: probePool},

	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo":      {permission: auth.Authenticated, pool: probePool},
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": {permission: auth.Authenticated, pool: probePool},
}

// scopeToTenant restricts the IDs in a request to the caller's tenant, before a handler sees it.
// It finds the IDs by field name, so it covers new methods too. An ID of another tenant gives the
// same error as an unknown ID.
//
//   - tenant is overwritten with the tenant that the call acts for, and session names are looked up
//     under it. requester is overwritten with the caller's name.
//   - attachment must be the caller's own. Leases, prefetch tickets, reservations, regions and all
//     IDs on the Attach stream are looked up only in that attachment.
//   - namespace_id must belong to the tenant.
func (g *guard) scopeToTenant(c *call, m any) error {
	if !c.rule.permission.ActsForTenant() {
		return nil // the other methods are not scoped to a tenant
	}

	tenant := c.caller.Tenant
	switch r := m.(type) {
	case *kvtierv1.AttachRequest:
		// The Attach stream carries only IDs that are looked up in its own attachment.
		return nil
	case *kvtierv1.WritePagesRequest:
		// Only the header of a write names a namespace. For a chunk, it is nil and has no IDs.
		m = r.GetHeader()
	case *kvtierv1.CommitRequest:
		// The nested request is checked first, so that the call runs on the commit's attachment.
		if next := r.GetNext(); next != nil {
			if err := g.scopeToTenant(c, next); err != nil {
				return err
			}
		}
	case *kvtierv1.LocateRequest:
		if c.caller.Admin {
			// An administrator may locate the blocks of any tenant.
			return nil
		}
	case sessionRequest:
		if err := bindSessionRequest(c.caller, r); err != nil {
			return err
		}
		if g.standalone {
			return errStandalone
		}
		tenant = r.GetTenant()
	}

	if err := g.resolveAttachment(c, m); err != nil {
		return err
	}

	// The namespace is checked against the tenant that the call acts for, which an administrator
	// may have named.
	if r, ok := m.(interface{ GetNamespaceId() []byte }); ok && len(r.GetNamespaceId()) > 0 {
		id, err := decodeNamespaceID(r.GetNamespaceId())
		if err != nil {
			return err
		}
		if ns, err := g.locator.Namespace(id); err != nil || ns.Tenant != tenant {
			return auth.UnknownNamespace(id)
		}
	}
	return nil
}

// resolveAttachment sets c.attachment if the request names one.
func (g *guard) resolveAttachment(c *call, m any) error {
	r, ok := m.(interface{ GetAttachment() []byte })
	if !ok {
		return nil
	}

	// Most calls need an active attachment. RegisterNamespace may omit it.
	find := g.attachments.FindActive
	if _, ok := m.(*kvtierv1.RegisterNamespaceRequest); ok {
		if len(r.GetAttachment()) == 0 {
			return nil
		}
		find = g.attachments.Find
	}

	id, err := decodeID("attachment", r.GetAttachment())
	if err == nil {
		c.attachment, err = find(c.caller, id)
	}
	return err
}

// sessionRequest is a request that names the tenant it acts for.
type sessionRequest interface {
	proto.Message
	GetTenant() string
}

// bindSessionRequest overwrites the tenant and the requester in m with authenticated values. The
// requester is the name for the audit log, and is left empty for a call that is not audited.
func bindSessionRequest(caller auth.Caller, m sessionRequest) error {
	adminNamesTenant := caller.Admin && m.GetTenant() != "" // administrators may act for any tenant
	allTenants := false                                     // without a tenant, an administrator sees all
	audited := true

	switch m := m.(type) {
	case *kvtierv1.ListSessionsRequest:
		allTenants = caller.Admin
	case *kvtierv1.MigrateSessionRequest:
		if err := caller.Check(auth.WriteTenant); err != nil && !m.GetDryRun() {
			return err
		}

	// An engine's routine calls are not audited.
	case *kvtierv1.CloseSessionRequest:
		audited = adminNamesTenant || m.GetForced()
	}

	// Any caller but an administrator acts for its own tenant, whatever the request says.
	switch {
	case adminNamesTenant:
		if err := auth.ValidateTenant(m.GetTenant()); err != nil {
			return err
		}
	case allTenants: // leave the tenant empty
	case caller.Tenant == "":
		return invalid("specify the session's tenant (--tenant)")
	default:
		setField(m, "tenant", caller.Tenant)
	}

	requester := ""
	if audited {
		requester = caller.String()
	}

	// Opening a session is an engine's call, even if the engine runs as an administrator.
	if _, opens := m.(*kvtierv1.OpenSessionRequest); audited && (opens || !caller.Admin) {
		requester = dirstate.EnginePrefix + requester
	}
	setField(m, "requester", requester)
	return nil
}

// setField sets a string field if m has it.
func setField(m proto.Message, name protoreflect.Name, value string) {
	r := m.ProtoReflect()
	if field := r.Descriptor().Fields().ByName(name); field != nil {
		r.Set(field, protoreflect.ValueOfString(value))
	}
}
