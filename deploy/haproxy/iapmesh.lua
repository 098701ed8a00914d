-- Forward authentication for HAProxy 2.6 or later. The script asks an iapmesh node to authorize each request, and passes
-- the headers from the node's response to the application. See docs/ingress.md for the configuration.
--
-- HAProxy continues processing a request if this script fails, or if the client disconnects while it runs. The
-- configuration must therefore deny every request for which the variable txn.iapmesh is not set.

-- Request headers that describe the connection or the body. They are omitted from the authorization request.
local connection = {
    ["connection"] = true, ["content-length"] = true, ["expect"] = true, ["host"] = true,
    ["http2-settings"] = true, ["keep-alive"] = true, ["proxy-connection"] = true, ["te"] = true,
    ["trailer"] = true, ["transfer-encoding"] = true, ["upgrade"] = true,
}

-- Headers of the authorization response that are not forwarded to the application.
local answers = {
    ["cache-control"] = true, ["connection"] = true, ["content-length"] = true, ["content-type"] = true,
    ["date"] = true, ["keep-alive"] = true, ["set-cookie"] = true, ["transfer-encoding"] = true,
}

-- Browsers send about 20 headers. core.httpclient overflows an array if a request or response has more headers than
-- tune.http.maxhdr (101; do not lower it), and the authorization response can have 30 more headers than the request.
local max_headers = 64

-- list converts a header's values from HAProxy's zero-based table to a one-based Lua list.
local function list(values)
    local all = {}
    for i = 0, #values do
        all[i + 1] = values[i]
    end
    return all
end

core.register_action("iapmesh", {"http-req"}, function(txn, host)
    local sent, headers, count = txn.http:req_get_headers(), {}, 0
    for name, values in pairs(sent) do
        if not connection[name] then
            headers[name] = list(values)
            count = count + #headers[name]
        end
    end
    if count > max_headers then
        txn:done(txn:reply{status = 431})
    end
    if sent["host"] then
        host = host .. (sent["host"][0]:match(":%d+$") or "")
    end
    headers["x-forwarded-proto"] = {"https"}
    headers["x-forwarded-host"] = {host}
    headers["x-forwarded-uri"] = {txn.f:pathq()}
    headers["x-forwarded-method"] = {txn.f:method()}
    headers["x-forwarded-for"] = {txn.f:src()}
    if sent["upgrade"] then
        if #sent["upgrade"] == 0 and sent["upgrade"][0]:lower() == "websocket" then
            headers["sec-websocket-key"] = {"-"} -- HTTP/2 requests lack this header
        else -- upgrading to another protocol would let requests reach the application without authorization
            txn.http:req_del_header("upgrade")
        end
    end

    local answer = core.httpclient():get{
        url = "http://iapmesh/oauth2/auth", dst = "abns@iapmesh", headers = headers,
    }
    if answer.status ~= 200 then
        local reply = txn:reply{status = answer.status, body = answer.body}
        for name, values in pairs(answer.headers) do
            if name ~= "connection" and name ~= "keep-alive" and name ~= "transfer-encoding" then
                for _, value in ipairs(list(values)) do
                    reply:add_header(name, value)
                end
            end
        end
        txn:done(reply)
    end

    for name, values in pairs(answer.headers) do
        if not answers[name] then
            txn.http:req_del_header(name)
            if values[0] ~= "" then
                txn.http:req_add_header(name, values[0])
            end
        end
    end
    txn.http:req_set_header("host", host)
    local given = txn.http:req_get_headers()
    for name, values in pairs(answer.headers) do
        if not answers[name] and values[0] ~= "" and not given[name] then
            error("the request has no room for the header " .. name .. ": increase tune.maxrewrite")
        end
    end
    if answer.headers["set-cookie"] then
        txn:set_var("txn.iapmesh_cookie", answer.headers["set-cookie"][0])
    end
    txn:set_var("txn.iapmesh", true)
end, 1)
