package idpevents

// scimDocuments holds the documents that describe the SCIM service to providers (RFC 7643 §5 to §7). The map
// is read-only.
var scimDocuments = map[string]string{
	"ServiceProviderConfig": `{
		"schemas": ["urn:ietf:params:scim:schemas:core:2.0:ServiceProviderConfig"],
		"patch": {"supported": true}, "bulk": {"supported": false, "maxOperations": 0, "maxPayloadSize": 0},
		"filter": {"supported": true, "maxResults": 1}, "changePassword": {"supported": false},
		"sort": {"supported": false}, "etag": {"supported": false},
		"authenticationSchemes": [{"type": "oauthbearertoken", "name": "Bearer token",
			"description": "The secret that scim_token names", "primary": true}],
		"meta": {"resourceType": "ServiceProviderConfig"}}`,
	"ResourceTypes": `{
		"schemas": ["urn:ietf:params:scim:api:messages:2.0:ListResponse"],
		"totalResults": 1, "startIndex": 1, "itemsPerPage": 1,
		"Resources": [{"schemas": ["urn:ietf:params:scim:schemas:core:2.0:ResourceType"], "id": "User",
			"name": "User", "endpoint": "/Users", "schema": "urn:ietf:params:scim:schemas:core:2.0:User",
			"meta": {"resourceType": "ResourceType"}}]}`,
	"Schemas": `{
		"schemas": ["urn:ietf:params:scim:api:messages:2.0:ListResponse"],
		"totalResults": 1, "startIndex": 1, "itemsPerPage": 1,
		"Resources": [{"schemas": ["urn:ietf:params:scim:schemas:core:2.0:Schema"],
			"id": "urn:ietf:params:scim:schemas:core:2.0:User", "name": "User", "description": "User account",
			"attributes": [
				{"name": "userName", "type": "string", "multiValued": false, "description": "Name for the sign-in",
					"required": true, "caseExact": false, "mutability": "readWrite", "returned": "default",
					"uniqueness": "server"},
				{"name": "active", "type": "boolean", "multiValued": false, "description": "False ends all sessions",
					"required": false, "mutability": "readWrite", "returned": "default"},
				{"name": "emails", "type": "complex", "multiValued": true, "description": "E-mail addresses",
					"required": false, "mutability": "readWrite", "returned": "default", "subAttributes": [
						{"name": "value", "type": "string", "multiValued": false, "description": "The address",
							"required": false, "caseExact": false, "mutability": "readWrite", "returned": "default",
							"uniqueness": "none"}]}],
			"meta": {"resourceType": "Schema"}}]}`,
}
