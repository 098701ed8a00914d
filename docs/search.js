// Lets readers search for flags. The theme's search worker reads a leading dash as "without", and two as an error.
const postToWorker = Worker.prototype.postMessage
Worker.prototype.postMessage = function (message, ...rest) {
  if (typeof message?.data == "string") {
    message = {...message, data: message.data.replace(/(^|[\s"])-+/g, "$1")}
  }
  return postToWorker.call(this, message, ...rest)
}
