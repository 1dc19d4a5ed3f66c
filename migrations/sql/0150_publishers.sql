-- Publishers wait here, while they hold no lock that this step needs. A publish reads the settings first, and the library
-- may read the workers' keys before that. One that waited later, with an event written, could be ended as a deadlock.
LOCK webhook_workers, webhook_publish_settings;
